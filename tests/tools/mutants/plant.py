"""Applies a mutation to a copy of the source."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple


class Change(NamedTuple):
    """A text replacement. ``old`` must appear exactly once in the file."""

    path: str
    old: str
    new: str


class Mutant(NamedTuple):
    name: str
    changes: tuple[Change, ...]


def mutant_of(folder: str, name: str, changes: Iterable[tuple[str, str, str]]) -> Mutant:
    return Mutant(name, tuple([Change(folder + path, old, new) for path, old, new in changes]))


def plant(copy: Path, name: str, changes: Iterable[tuple[str, str, str]]) -> dict[Path, str]:
    """Apply ``(path, old, new)`` replacements and return the original contents. Exits unless each matches once."""
    before: dict[Path, str] = {}
    for path, old, new in changes:
        file = copy / path
        text = file.read_text()
        before.setdefault(file, text)
        if text.count(old) != 1:
            sys.exit(f"{name}: expected this text once in {path}, but found it {text.count(old)} times:\n{old}")
        file.write_text(text.replace(old, new))
    return before
