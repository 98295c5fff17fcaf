"""The wheel's contents, and its use without a checkout."""

import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support.archives import unpack_all
from tq.devserver.ports import find_free_ports
from tq.revision import revision

ROOT = Path(__file__).parents[4]
IMPORT_ALL = """
import pkgutil, tq
assert "site-packages" in tq.__file__, tq.__file__
optional = ("tq.contrib.", "tq.testing.plugin")  # These need optional dependencies.
for module in pkgutil.walk_packages(tq.__path__, "tq."):
    if not module.name.startswith(optional):
        __import__(module.name)
"""


def run(*command: str | Path, cwd: Path) -> str:
    completed = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=120, check=False)
    assert completed.returncode == 0, f"{command}\n{completed.stdout}\n{completed.stderr}"
    return completed.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", ROOT, tmp_path_factory.mktemp("wheel"))


def build(target: str, sources: Path, folder: Path) -> Path:
    run(sys.executable, "-m", "hatchling", "build", "-t", target, "-d", folder, cwd=sources)
    (file,) = folder.iterdir()
    return file


def commit_of(wheel: Path) -> str:
    return zipfile.ZipFile(wheel).read("tq/revision.txt").decode().strip()


def test_wheel_contains_only_the_package_and_its_license(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert {name.split("/")[0].split("-")[0] for name in names} == {"tq"}


def test_wheel_records_its_commit_even_when_built_from_an_sdist(wheel: Path, tmp_path: Path) -> None:
    assert commit_of(wheel) == (revision() or "$Format:%H$")
    with tarfile.open(build("sdist", ROOT, tmp_path / "sdist")) as archive:
        unpack_all(archive, tmp_path / "sources")
    (sources,) = (tmp_path / "sources").iterdir()
    assert commit_of(build("wheel", sources, tmp_path / "again")) == commit_of(wheel)


def test_installed_wheel_works_without_the_sources(wheel: Path, tmp_path: Path, monkeypatch) -> None:
    """The new environment reuses this environment's dependencies, so that nothing is downloaded."""
    run(sys.executable, "-m", "venv", "--without-pip", "env", cwd=tmp_path)
    python = tmp_path / "env" / "bin" / "python"
    packages = next((tmp_path / "env").glob("lib/python*/site-packages"))
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", "--quiet", wheel, cwd=tmp_path)
    run(python, "-c", IMPORT_ALL, cwd=tmp_path)
    program = tmp_path / "env" / "bin" / "tq"
    run(program, "config", "init", cwd=tmp_path)
    (file,) = tmp_path.glob("*.toml")
    for setting, port in zip(("LISTEN", "PEER_LISTEN", "METRICS_LISTEN"), find_free_ports(3), strict=True):
        monkeypatch.setenv(f"TQ_NODE__{setting}", f"127.0.0.1:{port}")
    assert "is valid" in run(program, "config", "check", "--config", file, cwd=tmp_path)
