"""What deploy/install.sh changes on a machine. The other tests of an installation need containers."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.deploy.machines import blocks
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


@pytest.mark.parametrize("setup", ["true", "rm first-install; sed -i /^bootstrap/s/false/true/ broker.toml"])
def test_directory_creates_only_one_cluster(machine: MockMachine, setup: str) -> None:
    """0.14.0 marked a new cluster's directories with the setting instead of the file."""
    join = CREATE.replace(" --new-cluster", "")
    assert "pass --new-cluster" in machine.fail(f"(cd cluster/a.invalid; {setup}); {join}")
    assert machine.run(f"{CREATE} 2>/dev/null; ls /var/lib/tq") == "new-cluster"
    assert machine.run("grep ^bootstrap /etc/tq/broker.toml") == 'bootstrap = "false"'
    assert "Omit --new-cluster" in machine.fail(f"rm -r /etc/tq /var/lib/tq; {CREATE}")
    assert machine.run(f"{join} 2>/dev/null; ls /var/lib/tq") == ""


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


def test_no_deletion_is_suggested_unless_an_environment_remains(machine: MockMachine) -> None:
    assert "delete" not in machine.run(f"install.sh; {UPGRADE}")


def test_manual_installation_is_kept_and_reported(machine: MockMachine) -> None:
    output = machine.run(f"python3 -m venv /opt/tq; {UPGRADE}; {UPGRADE}")
    assert machine.run("ls -d /opt/tq-environments/*.old") in output


OLD_PYTHON = "echo 3.11 > /run/python"
FILES = "find /opt /var/lib /usr/local/bin /usr/local/lib /etc/tq -ls 2>/dev/null || true"


def add_python(directory: str, name: str = "python3.15") -> str:
    return f"install -D /run/home/bin/python3 {directory}/{name}; PATH={directory}:$PATH"


UNUSABLE_PYTHONS = {  # The machine's setup, and a part of the error.
    "old": (OLD_PYTHON, "Python 3.15"),
    "in a home": (f"{OLD_PYTHON}; mount -t tmpfs tmpfs /home; {add_python('/home/ada/bin')}", "hides /home"),
    "link into a home": (
        f"{OLD_PYTHON}; mount -t tmpfs tmpfs ~root; ({add_python('~root/bin')}); ln -s ~root/bin/* /run/home/bin",
        f"hides {Path('~root').expanduser()}",
    ),
    "private": (f"{OLD_PYTHON}; {add_python('/srv/python')}; chmod 700 /srv/python", "/srv/python/python3.15"),
    "without ensurepip": ("touch /run/no-ensurepip", "python3.15-venv"),
}


@pytest.mark.parametrize("command", ["install.sh", "install.sh single", CREATE])
def test_old_python_is_rejected_before_any_change(machine: MockMachine, command: str) -> None:
    assert "3.15" in machine.fail(f"{OLD_PYTHON}; {command}")
    assert machine.run("find /opt /var/lib /usr/local/bin -mindepth 1; test ! -e /etc/tq") == ""


@pytest.mark.parametrize(("setup", "reason"), UNUSABLE_PYTHONS.values(), ids=UNUSABLE_PYTHONS)
def test_upgrade_without_a_usable_python_changes_nothing(machine: MockMachine, setup: str, reason: str) -> None:
    install_old_release(machine)
    before = machine.run(FILES)
    assert reason in machine.fail(f"{setup}; {UPGRADE}")
    assert machine.run(FILES) == before


@pytest.mark.parametrize(
    ("setup", "version"),
    [
        ("echo 3.16 > /run/python", "3.16"),
        (f"echo 3.16 > /run/python; {add_python('/srv/a')}", "3.15"),
        (f"{OLD_PYTHON}; {add_python('/srv/a')}; {add_python('/srv/b')}; chmod 700 /srv/b", "3.15"),
    ],
)
def test_first_usable_python_is_chosen(machine: MockMachine, setup: str, version: str) -> None:
    machine.run(f"{setup}; install.sh; {AS_WORKER} /opt/tq/bin/tq --version")
    assert machine.run("ls /opt/tq/lib") == f"python{version}"


def install_old_release(machine: MockMachine, release: str = "0.15.0", *, is_manual: bool = False) -> None:
    """Install a release and the package ``shop`` with Python 3.11, which stays whatever the system's Python is."""
    path = "/opt/tq" if is_manual else "/opt/tq-environments/old"
    machine.run(f"""
        {add_python("/srv/old", "python3.11")}; python3.11 -m venv {path}; cp tq {path}/bin
        mkdir {path}/lib/python3.11/site-packages/{{shop,tq-{release}.dist-info}}
        [ -e /opt/tq ] || {{ ln -s {path} /opt/tq; touch {path}/.tq-install-old; }}
    """)


@pytest.mark.parametrize("is_manual", [False, True])
def test_older_python_is_replaced_and_a_rollback_returns_to_it(machine: MockMachine, is_manual: bool) -> None:
    state = "/opt/tq/bin/tq --version; cd /opt/tq/lib; ls; find -name shop -printf %f"
    install_old_release(machine, is_manual=is_manual)
    for _round in range(2):
        output = machine.run(UPGRADE)
        assert machine.run("ls -d /opt/tq/.tq-older-python/lib/*/*/shop | xargs realpath").split("/lib/")[0] in output
        machine.run(UPGRADE)
        assert machine.run(state).split() == ["tq", "0.16.0", "python3.15"]
        machine.run(f"{UPGRADE} 0.15.0; {UPGRADE} 0.15.0")
        assert machine.run(state).split() == ["tq", "0.15.0", "python3.11", "shop"]


def test_rollback_keeps_the_new_python_if_the_older_one_is_gone(machine: MockMachine) -> None:
    install_old_release(machine)
    machine.run(f"{UPGRADE}; rm -r /srv/old; {UPGRADE} 0.15.0")
    assert machine.run("/opt/tq/bin/tq --version; ls /opt/tq/lib").split() == ["tq", "0.15.0", "python3.15"]


@pytest.mark.parametrize(
    ("installed", "command"),
    [
        ("0.14.0", UPGRADE),
        ("0.9.0", UPGRADE),
        ("0.14.0", f"rm -r /srv/old; {UPGRADE}"),
        ("0.14.0", "install.sh single"),
    ],
)
def test_release_before_0_15_is_not_upgraded(machine: MockMachine, installed: str, command: str) -> None:
    install_old_release(machine, installed)
    before = machine.run(FILES)
    assert f"tq {installed} is installed" in machine.fail(command)
    assert machine.run(FILES) == before


def test_release_before_0_15_is_not_installed(machine: MockMachine) -> None:
    assert "0.14.0" in machine.fail(f"install.sh; {UPGRADE} 0.14.0")
    assert machine.run("/opt/tq/bin/tq --version") == "tq 0.16.0"


@pytest.mark.parametrize("install", ["install.sh", "python3 -m venv /opt/tq"])
@pytest.mark.parametrize("change", ["true", "ln -sf /usr/bin/missing /opt/tq/bin/python"], ids=["replaced", "removed"])
def test_upgrade_rebuilds_the_environment_for_a_new_python(machine: MockMachine, install: str, change: str) -> None:
    machine.run(f"{install}; touch /opt/tq/lib/python3.15/site-packages/shop; echo 3.16 > /run/python; {change}")
    assert "install.sh upgrade" in machine.fail("install.sh")
    output = machine.run(UPGRADE)
    machine.run(f"{UPGRADE}; /usr/local/bin/tq --version")
    assert machine.run("find /opt -name shop").partition("/lib/")[0] in output


GENERATED, ROTATED, OTHER = "tqs://:tq_id_first@a,b?ca=A", "tqs://:tq_id_second@c?ca=B", "tqs://:tq_other_key@a,b?ca=A"
CHOSEN = "tqs://ci:$a'b\"c`d%2C%20é@:#@a,b?ca=A"
WORKER_URLS = {  # The installed URL, the next one, and whether that may replace it.
    "repeated": (CHOSEN, CHOSEN, True),
    "rotated": (GENERATED, ROTATED, True),
    "without the colon": (GENERATED.replace("//:", "//"), ROTATED, True),
    "chosen secret rotated": (CHOSEN, GENERATED, True),
    "new chosen secret": (CHOSEN, "tqs://ci:another-secret@a,b?ca=B", True),
    "another key": (GENERATED, OTHER, False),
    "another name": (CHOSEN, CHOSEN.replace("ci:", "web:"), False),
    "another cluster": (CHOSEN, ROTATED, False),
    "no key": (GENERATED, "tqs://a:7379,b?ca=A", False),
    **{f"secret with {mark!r}": (CHOSEN, f"tqs://ci:a{mark}b@a,b?ca=A", False) for mark in "\\, \n"},
}


@pytest.mark.parametrize(("first", "second", "is_accepted"), WORKER_URLS.values(), ids=WORKER_URLS)
def test_worker_keeps_its_key(machine: MockMachine, first: str, second: str, is_accepted: bool) -> None:
    machine.run(f"install.sh worker localhost shop <<< {shlex.quote(first)}")
    process = machine.try_run(f"install.sh worker localhost shop <<< {shlex.quote(second)}")
    assert (process.returncode == 0) == is_accepted, process.stdout
    assert machine.run("cat /etc/tq/worker.env") == f"TQ_BROKERS={second if is_accepted else first}"
    machine.fail(f"{AS_WORKER} cat /etc/tq/worker.env")


def test_manual_uninstalls_everything_but_the_data(machine: MockMachine) -> None:
    machine.run(f"install.sh single; install.sh worker localhost shop <<< {shlex.quote(GENERATED)}")
    machine.run(blocks("Uninstalling")[0][1])
    assert machine.run("find /opt /usr/local /usr/lib/sysusers.d -name 'tq*'") == ""
    machine.run("test -e /etc/tq/broker.toml; test -d /var/lib/tq")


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
