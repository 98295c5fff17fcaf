"""The input that deploy/install.sh accepts and sends. A stand-in for ssh records it, so nothing is installed."""

import os
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.system.deploy.containers import ROOT
from tests.system.deploy.machines import COMMIT
from tests.unit.cli.commands.config_files import init

HOSTS = ("a.invalid", "b.invalid", "c.invalid")
TRACKED = {"pyproject.toml", "README.md", "LICENSE", "tq/__init__.py", "deploy/install.sh"}
CREATE = "install.sh nodes --new-cluster my\\ cluster/*/"
CONFIG = "my\\ cluster/c.invalid/broker.toml"


def shell(folder: Path, script: str) -> subprocess.CompletedProcess[str]:
    environ = {"PATH": f"{folder}:{folder}/clone/deploy:{os.environ['PATH']}", "TMPDIR": str(folder)}
    return subprocess.run(
        ["sh", "-ec", script],
        cwd=folder,
        env=environ,
        input="",
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shell(tmp_path, f"mkdir -p clone/tq clone/deploy; cd clone; touch {' '.join(TRACKED)}").check_returncode()
    shutil.copy(ROOT / "deploy" / "install.sh", tmp_path / "clone" / "deploy")
    (tmp_path / "ssh").write_text('#!/bin/sh\necho "$@" >> arguments; cat > "$2.tar"\n')
    shell(tmp_path, f"chmod +x ssh; cd clone; git init; git add .; {COMMIT}").check_returncode()
    init(tmp_path / "my cluster", *HOSTS)
    return tmp_path


def test_only_tracked_source_and_configured_files_are_sent(folder: Path) -> None:
    node = folder / "my cluster" / HOSTS[0]
    certificate = (node / "node.pem").rename(folder / "renewed.pem")
    (node / "node.pem").symlink_to("../../renewed.pem")
    for stray in (node / "ca.key", folder / "clone/deploy/.env", folder / "clone/tq/notes.py"):
        stray.touch()
    shell(folder, CREATE).check_returncode()
    with tarfile.open(folder / f"{HOSTS[0]}.tar") as sent:
        names = {Path(member.name).name for member in sent if not member.isdir()} - {"install.sh", "source.tar"}
        assert names == {"broker.toml", "secret", "ca.pem", "node.pem", "node.key", "admin.key"}
        assert sent.extractfile("./input/node.pem").read() == certificate.read_bytes()
        with tarfile.open(fileobj=sent.extractfile("./source.tar")) as source:
            assert {member.name.removeprefix("source/") for member in source if member.isfile()} == TRACKED
    assert not list(folder.glob("tmp.*"))


def test_host_comes_from_the_configuration(folder: Path) -> None:
    init(folder / "ports", "a.invalid:7000", "[2001:db8::1]:7000", "c.invalid")
    shell(folder, "mv ports/c.invalid ports/renamed; install.sh nodes --new-cluster ports/*/").check_returncode()
    assert {file.stem for file in folder.glob("*.tar")} == {"a.invalid", "2001:db8::1", "c.invalid"}


def test_api_key_is_never_an_argument(folder: Path) -> None:
    process = shell(folder, "echo 'tqs://:tq_id_planted@a.invalid?ca=system' | install.sh worker a.invalid shop:app")
    assert b"planted" in (folder / "a.invalid.tar").read_bytes()
    assert "planted" not in (folder / "arguments").read_text() + process.stdout + process.stderr


@pytest.mark.parametrize("secret", [f"tq_0123456789ab_{'planted' * 7}", "tqs://ada:planted-secret@a.invalid"])
@pytest.mark.parametrize(
    "arguments", ["{}", "nodes {}", "worker {} shop", "worker a.invalid {}", "upgrade {}", "upgrade a.invalid {}"]
)
def test_misplaced_key_is_neither_shown_nor_sent(folder: Path, arguments: str, secret: str) -> None:
    process = shell(folder, f"echo tqs://:tq_id_key@a.invalid | install.sh {arguments.format(secret)}")
    assert process.returncode != 0
    assert "planted" not in process.stdout + process.stderr
    assert not (folder / "arguments").exists()


REJECTIONS = {
    "formed cluster": (f"{CREATE}; rm c.invalid.tar; {CREATE}", "already exists"),
    "parent directory": ("install.sh nodes my\\ cluster", "broker.toml"),
    "two clusters": (f"echo other > my\\ cluster/c.invalid/secret; {CREATE}", "different clusters"),
    "other data directory": (f"sed -i s,/var/lib,/srv, {CONFIG}; {CREATE}", "data_dir"),
    "default bootstrap": (f"sed -i /^bootstrap/d {CONFIG}; {CREATE}", "bootstrap"),
    "missing file": (f"rm my\\ cluster/c.invalid/node.pem; {CREATE}", "node.pem"),
    "file outside the directory": (f"sed -i s,ca.pem,../ca.pem, {CONFIG}; {CREATE}", "../ca.pem"),
    "late option": ("install.sh nodes my\\ cluster/*/ --new-cluster", "usage"),
    "no URL": ("install.sh worker c.invalid shop", "--url"),
    "key without a URL": ("echo tq_id_key | install.sh worker c.invalid shop", "--url"),
    "invalid module": ("install.sh worker c.invalid 'shop tasks'", "usage"),
    "unknown commit": ("install.sh upgrade c.invalid v99", "v99"),
}


@pytest.mark.parametrize(("script", "reason"), REJECTIONS.values(), ids=REJECTIONS)
def test_invalid_input_is_not_sent(folder: Path, script: str, reason: str) -> None:
    process = shell(folder, script)
    assert process.returncode != 0
    assert reason in process.stderr
    assert not (folder / "c.invalid.tar").exists()
