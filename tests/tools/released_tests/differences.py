"""The accepted differences between a release's tests and the current code."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from pathlib import Path

import attrs
from attrs import validators

FILE = Path(__file__).with_name("differences.toml")
KINDS = ("corrected result", "reworded message", "internals", "speed")


@attrs.frozen
class Difference:
    kind: str = attrs.field(validator=validators.in_(KINDS))
    reason: str = attrs.field(validator=validators.min_len(1))
    tests: list[str]
    hangs: bool = False


def listed_tests(commit: str) -> set[str]:
    return {test for difference in _read(commit) for test in difference.tests}


def hanging_tests(commit: str) -> set[str]:
    return {test for difference in _read(commit) if difference.hangs for test in difference.tests}


def _read(commit: str) -> list[Difference]:
    return [Difference(**table) for table in tomllib.loads(FILE.read_text("utf-8")).get(commit, [])]


def find_unlisted(failed: Iterable[str], listed: set[str]) -> list[str]:
    return sorted(set(failed) - listed)


def find_obsolete(failed: Iterable[str], listed: set[str]) -> list[str]:
    return sorted(listed.difference(failed))
