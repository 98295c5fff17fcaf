"""Hashes what a function's code does, regardless of its position in its file."""

from __future__ import annotations

import dis
from hashlib import blake2b
from types import CodeType
from typing import Final

from tq.runtime.capability import Capability


def hash_code(code: CodeType) -> str:
    """Return a hash that is the same in every process of one Python version, or an empty string if there is none."""
    return _hash(code) if CODE_HASHES.is_available() else ""


def _hash(code: CodeType) -> str:
    hasher = blake2b(digest_size=8)
    for instruction in dis.get_instructions(code):
        operand = instruction.argval
        if isinstance(operand, CodeType):
            operand = _hash(operand)
        elif isinstance(operand, frozenset):  # Its order differs between processes.
            operand = sorted(map(repr, operand))
        hasher.update(f"{instruction.opname} {operand!a}\n".encode())
    return hasher.hexdigest()


def _probe() -> bool:
    original, moved, edited = (_hash(compile(text, "", "eval")) for text in ("lambda: 1", "\nlambda: 1", "lambda: 2"))
    return original == moved != edited


CODE_HASHES: Final = Capability(
    "notice that a step has been fixed",
    "A task whose step has changed an argument stays paused until you run `tq resolve`.",
    _probe,
)
