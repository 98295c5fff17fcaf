"""tq is not on a package index, so installing it by name could fetch somebody else's package."""

import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from tests.repo.files import PAGES, ROOT, texts

CLIENT = ROOT / "deploy" / "client"
_PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
_EXTRAS = "|".join(["worker", *_PROJECT["optional-dependencies"]])
_NAME = r"""["']?tq(?:[-_]client)?+(?![\w./:-]|(?:\[[\w,-]+\])?[ ]@)"""
BY_NAME = re.compile(
    rf"""\b(?:(?:pip3?|pipx|uv\ tool)\ install|(?:uv|poetry|pdm)\ add|uvx)(?:\ +[^\s`#;&|]+)*?\ +{_NAME}
    | \bdependencies\ =\ \[[^\]]*?(?=["']){_NAME}
    | (?<![\w./-])tq(?:-client)?\[(?:{_EXTRAS})[\w,-]*\](?!\ @)""",
    re.VERBOSE,
)


def test_nothing_installs_tq_by_name() -> None:
    exempt = {Path(__file__), ROOT / "tests/system/deploy/test_install_upgrades.py"}  # Its pip has no index.
    files = {*texts(), *ROOT.glob("tq/web/templates/*")} - exempt
    matches = [
        f"{file.relative_to(ROOT)}: {match[0]}"
        for file in sorted(files)
        for match in BY_NAME.finditer(file.read_text("utf-8", "replace"))
    ]
    assert matches == []


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install tq", True),
        ("pip install -U celery 'tq>=0.3'", True),
        ("uv add tq-client", True),
        ('dependencies = [\n    "attrs",\n    "tq",\n]', True),
        ("It needs tq[grpc].", True),
        ("pip install '.[certs]'", False),
        ("pip install ./deploy/client  # tq-client", False),
        ('pip install "tq-client[worker] @ git+URL"', False),
        ("pip install dist/tq-0.4.0-py3-none-any.whl tqdm", False),
    ],
)
def test_installations_by_name_are_recognized(text: str, is_by_name: bool) -> None:
    assert bool(BY_NAME.search(text)) == is_by_name


def test_documented_subdirectories_are_projects() -> None:
    named = {name for page in PAGES for name in re.findall(r"#subdirectory=([\w/-]+)", page.read_text("utf-8"))}
    assert {ROOT / name for name in named} == {CLIENT}


def build(target: str, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "hatchling", "build", "-t", target, "-d", str(folder)]
    return subprocess.run(command, cwd=CLIENT, capture_output=True, text=True, timeout=120, check=False)


def test_the_client_is_built_only_as_a_wheel(tmp_path: Path) -> None:
    assert build("sdist", tmp_path).returncode != 0
    assert build("wheel", tmp_path).returncode == 0
    (wheel,) = tmp_path.iterdir()
    with zipfile.ZipFile(wheel) as archive:
        assert "tq/client/sync_client.py" in archive.namelist()
