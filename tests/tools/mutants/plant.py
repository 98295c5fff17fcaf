"""Applies a mutation to a copy of the source."""

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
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


def mutate(root: Path, name: str, changes: Iterable[tuple[str, str, str]]) -> dict[Path, str]:
    """Return the mutated contents of each changed file. Exits unless every replacement matches once."""
    mutated: dict[Path, str] = {}
    for path, old, new in changes:
        file = root / path
        text = mutated.get(file) or file.read_text("utf-8")
        if text.count(old) != 1:
            sys.exit(
                f"the mutation {name!r} no longer applies: {path} must contain this text once, but contains it "
                f"{text.count(old)} times. Rewrite the mutation for the current code.\n{old}"
            )
        mutated[file] = text.replace(old, new)
    return mutated


@contextmanager
def planted(copy: Path, name: str, changes: Iterable[tuple[str, str, str]]) -> Iterator[None]:
    """Apply a mutation for the duration of the block."""
    mutated = mutate(copy, name, changes)
    originals = {file: file.read_text("utf-8") for file in mutated}
    _write(mutated)
    try:
        yield
    finally:
        _write(originals)


def _write(contents: Mapping[Path, str]) -> None:
    for file, text in contents.items():
        file.write_text(text, "utf-8")
        # Python would reuse the bytecode if the file had the same size and were written in the same second.
        for bytecode in file.parent.glob(f"__pycache__/{file.stem}.*.pyc"):
            bytecode.unlink()
