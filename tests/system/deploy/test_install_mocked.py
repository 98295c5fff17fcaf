"""What deploy/install.sh changes on a machine. The other tests of an installation need containers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.deploy.mock_machine import MockMachine, mock_machine
from tests.unit.cli.commands.config_files import init

UPGRADE = "install.sh upgrade localhost"
CREATE = "install.sh nodes --new-cluster cluster/a.invalid"
AS_WORKER = "setpriv --reuid=tq-worker --regid=tq-worker --clear-groups"


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MockMachine]:
    init(tmp_path / "cluster", "a.invalid")
    with mock_machine(tmp_path) as started:
        yield started


def test_single_node_is_installed_and_started(machine: MockMachine) -> None:
    machine.run("install.sh single; install.sh single; /usr/local/bin/tq --version")
    assert "restart tq-broker" in machine.run("cat /run/systemctl.log").splitlines()
    assert machine.run("stat -c '%U %a' /var/lib/tq") == "tq 700"


def test_upgrade_deletes_its_own_unused_environments(machine: MockMachine) -> None:
    machine.run("install.sh; touch /run/pip-fails")
    machine.fail(UPGRADE)
    machine.run(f"rm /run/pip-fails; {UPGRADE}")
    assert machine.run("echo /opt/tq-environments/*") == machine.run("realpath /opt/tq")


FOREIGN_FILES = {  # Each script prints the path of a file that must remain.
    "directory": "mkdir backup; echo data > backup/file; realpath backup/file",
    "file": "echo data > abc123; realpath abc123",
    "environment with a similar name": "python3 -m venv myvenv; realpath myvenv/pyvenv.cfg",
    "copy of an environment": "cp -a /opt/tq/. before; realpath before/pyvenv.cfg",
    "link to an environment": "cp -a $(realpath /opt/tq) /srv; ln -s /srv/$(ls) link; echo $PWD/link/pyvenv.cfg",
    "current environment": "python3 -m venv $PWD/manual; ln -sfT $PWD/manual /opt/tq; realpath manual/pyvenv.cfg",
    "command": "rm /usr/local/bin/tq; echo wrapper > /usr/local/bin/tq; echo /usr/local/bin/tq",
}


@pytest.mark.parametrize("script", FOREIGN_FILES.values(), ids=FOREIGN_FILES)
def test_upgrade_keeps_what_it_did_not_create(machine: MockMachine, script: str) -> None:
    machine.run("mkdir /srv/disk; ln -s /srv/disk /opt/tq-environments; install.sh")
    path = machine.run(f"cd /opt/tq-environments; {script}")
    content = machine.run(f"cat {path}")
    machine.run(f"{UPGRADE}; {UPGRADE}")
    assert machine.run(f"cat {path}") == content


def test_manual_installation_is_kept_and_reported(machine: MockMachine) -> None:
    output = machine.run(f"python3 -m venv /opt/tq; {UPGRADE}; {UPGRADE}")
    assert machine.run("ls -d /opt/tq-environments/*.old") in output


CA_FILES = {  # How the node's files are changed, and whether every user may then read the CA file.
    "certificates": ("true", True),
    "with the node's certificate": ("cat node.pem >> ca.pem", True),
    "with the node's key": ("cat node.key >> ca.pem", False),
    "with the CA's key": ("cat ../ca.key >> ca.pem", False),
    "in UTF-16": ("cat ca.pem ../ca.key | iconv -t UTF-16 > new; mv new ca.pem", False),
    "also the key file": ("cat node.key >> ca.pem; sed -i s/node.key/ca.pem/ broker.toml", False),
    "also the secret": ("""sed -i 's/"secret"/"ca.pem"/' broker.toml""", False),
}


@pytest.mark.parametrize(("script", "is_public"), CA_FILES.values(), ids=CA_FILES)
def test_other_users_can_read_no_secret(machine: MockMachine, script: str, is_public: bool) -> None:
    machine.run(f"(cd cluster/a.invalid; {script}); {CREATE}")
    readable = machine.run(f"cd /etc/tq; {AS_WORKER} find -type f -readable -printf '%f '").split()
    assert set(readable) == ({"broker.toml", "ca.pem"} if is_public else {"broker.toml"})
    machine.run("setpriv --reuid=tq --regid=tq --clear-groups cat /etc/tq/* > /dev/null")
