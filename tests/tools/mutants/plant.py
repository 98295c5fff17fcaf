"""How a bug gets into a copy of the sources."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple


class Change(NamedTuple):
    """``old`` stands in the file once."""

    path: str
    old: str
    new: str


class Mutant(NamedTuple):
    name: str
    changes: tuple[Change, ...]


def mutant_of(folder: str, name: str, changes: Iterable[tuple[str, str, str]]) -> Mutant:
    return Mutant(name, tuple([Change(folder + path, old, new) for path, old, new in changes]))


def plant(copy: Path, name: str, changes: Iterable[tuple[str, str, str]]) -> dict[Path, str]:
    """Replace (file, old, new), each of which must stand there exactly once. Returns what the files were."""
    before: dict[Path, str] = {}
    for path, old, new in changes:
        file = copy / path
        text = file.read_text()
        before.setdefault(file, text)
        if text.count(old) != 1:
            sys.exit(f"{name}: {path} has {text.count(old)} times\n{old}")
        file.write_text(text.replace(old, new))
    return before
