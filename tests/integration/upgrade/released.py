"""Extracts released versions of tq from the Git history, so that tests can run them alongside the current code."""

import compileall
import configparser
import subprocess
import tarfile
import tomllib
from io import BytesIO
from pathlib import Path

import attrs
import pytest

from tests.support.archives import unpack_all

ROOT = Path(__file__).parents[3]


@attrs.frozen
class Release:
    """A released version.

    Attributes:
        formats: The newest log entry format that it supports.
        has_workflows: It has workflows, schedules, groups, limits, API keys, notes and the web UI.
        has_steps: It has durable tasks.
    """

    commit: str
    formats: int
    has_workflows: bool
    has_steps: bool = False


FIRST = Release("be9228d", 2, has_workflows=False)  # 0.1.0: store format 1, protocol 1
SECOND = Release("25ce1269", 3, has_workflows=True)  # 0.2.0: backup format 1
THIRD = Release("440c2742", 4, has_workflows=True, has_steps=True)  # 0.3.0: step records, the outbox table
# 0.4.0: checked histories, signals
FOURTH = Release("98f96599", 5, has_workflows=True, has_steps=True)
# 0.5.0: named limits, batches, hooks, tombstones
FIFTH = Release("cd9c1515", 6, has_workflows=True, has_steps=True)
# 0.6.0: manifests, store format 2
SIXTH = Release("59c438d4", 7, has_workflows=True, has_steps=True)
# 0.7.0: crash suspects, repair of corrupt nodes
SEVENTH = Release("e62c233f", 8, has_workflows=True, has_steps=True)
# 0.8.0: `wait_for_cleanup`
EIGHTH = Release("aba00450", 9, has_workflows=True, has_steps=True)
# 0.9.0: editions
NINTH = Release("12940072", 10, has_workflows=True, has_steps=True)
# 0.10.0: whole-workflow cancellation and retry
TENTH = Release("9a60a3b5", 11, has_workflows=True, has_steps=True)
# 0.11.0: embedded mode, `update`
ELEVENTH = Release("f256ed65", 12, has_workflows=True, has_steps=True)
# 0.12.0: stored logs
TWELFTH = Release("1df5c976", 12, has_workflows=True, has_steps=True)
# 0.13.0: `map` and its results file, connection URLs
THIRTEENTH = Release("9126c00b", 12, has_workflows=True, has_steps=True)
# 0.14.0: the last release whose client accepts older brokers
FOURTEENTH = Release("d34b43fe", 13, has_workflows=True, has_steps=True)
# 0.15.0: the oldest release from which rolling upgrades work
FIFTEENTH = Release("022c2891", 14, has_workflows=True, has_steps=True)
RELEASES = [
    FIRST,
    SECOND,
    THIRD,
    FOURTH,
    FIFTH,
    SIXTH,
    SEVENTH,
    EIGHTH,
    NINTH,
    TENTH,
    ELEVENTH,
    TWELFTH,
    THIRTEENTH,
    FOURTEENTH,
    FIFTEENTH,
]
PREVIOUS = RELEASES[-1]


def find(commit: str) -> Release:
    return next(release for release in RELEASES if release.commit == commit)


def unpack(directory: Path, commit: str, path: str = "tq") -> Path:
    """Extract a commit's ``path`` into ``directory``, which the caller puts first on ``PYTHONPATH``.

    Skips the test if this clone does not have the commit.
    """
    process = subprocess.run(["git", "archive", commit, path], cwd=ROOT, capture_output=True, check=False, timeout=60)
    if process.returncode:
        pytest.skip(f"this clone does not have commit {commit}; run `git fetch --unshallow`: {process.stderr.decode()}")
    with tarfile.open(fileobj=BytesIO(process.stdout)) as archive:
        unpack_all(archive, directory)
    return directory


def unpack_compiled(directory: Path, commit: str) -> Path:
    """Like ``unpack``, but also write the bytecode, which brokers that start together would each compile."""
    compileall.compile_dir(unpack(directory, commit), quiet=1)
    return directory


def install(directory: Path, commit: str) -> Path:
    """Like ``unpack_compiled``, but add package metadata, with the release's version and entry points."""
    unpack_compiled(directory, commit)
    text = subprocess.check_output(["git", "show", f"{commit}:pyproject.toml"], cwd=ROOT, text=True, timeout=60)
    project = tomllib.loads(text)["project"]
    version = project["version"]
    metadata = directory / f"tq-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: tq\nVersion: {version}\n")
    entry_points = configparser.ConfigParser()
    entry_points.read_dict(project.get("entry-points", {}))
    with (metadata / "entry_points.txt").open("w") as file:
        entry_points.write(file)
    return directory
