"""The record of a run, which the oracle reads."""

import json
from pathlib import Path


class Journal:
    """An append-only file of entries, so that threads and child processes can all write to it."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def clear(self) -> None:
        self._path.write_bytes(b"")

    def write(self, kind: str, *fields) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(json.dumps([kind, *fields]).encode() + b"\n")

    def read(self, kind: str) -> list[list]:
        """Return the fields of each entry of this kind, oldest first."""
        *lines, _incomplete = self._path.read_text().split("\n")
        return [json.loads(line)[1:] for line in lines if line.startswith(f'["{kind}"')]

    def is_first_time(self, *fields: str) -> bool:
        """Return True only for the first call with these fields in a run."""
        if list(fields) in self.read("once"):
            return False
        self.write("once", *fields)
        return True

    def effect(self, name: str, item, idempotency_key: str) -> None:
        """Record a change to the outside world, with the key by which a service would recognize a repeat."""
        self.write("effect", item.slot, f"{name} {item.amount}", idempotency_key)
