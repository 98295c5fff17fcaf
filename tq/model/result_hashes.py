"""How a worker's registration carries the hash of each task type's result type.

The hashes are entries of ``info``, because a node of 0.15.0 that relays the request would reject a new field. They have
the order of the registration's ``types``, and are split because each entry's length is limited.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

HASH_CHARS: Final = 8
_UNKNOWN: Final = "-" * HASH_CHARS
_PREFIX: Final = "results."
_ENTRY_CHARS: Final = 1_024


def to_info(types: Sequence[str], hashes: Mapping[str, str]) -> dict[str, str]:
    text = "".join([hashes.get(name, _UNKNOWN) for name in types]).rstrip("-")
    return {f"{_PREFIX}{at}": text[at : at + _ENTRY_CHARS] for at in range(0, len(text), _ENTRY_CHARS)}


def from_info(types: Sequence[str], info: Mapping[str, Any]) -> list[str]:
    """Return each known hash, followed by its task type's name."""
    text = "".join([str(info.get(f"{_PREFIX}{at}", "")) for at in range(0, len(types) * HASH_CHARS, _ENTRY_CHARS)])
    hashes = {name: text[number * HASH_CHARS : (number + 1) * HASH_CHARS] for number, name in enumerate(types)}
    return [digest + name for name, digest in hashes.items() if len(digest) == HASH_CHARS and digest != _UNKNOWN]


def without_hashes(info: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in info.items() if not name.startswith(_PREFIX)}


def by_type(entries: Sequence[str]) -> dict[str, str]:
    """Return the hashes of ``from_info`` by task type."""
    return {entry[HASH_CHARS:]: entry[:HASH_CHARS] for entry in entries}
