"""Recognizes a method that fills a cache, as in ``if self._total is None: self._total = ...``."""

from __future__ import annotations

import dis
from types import CodeType
from typing import Final

from tq.runtime.capability import Capability


def may_fill_cache(code: CodeType, name: str) -> bool:
    """Return whether the code uses the attribute ``name`` in several ways, or may do so."""
    return name in code.co_names and (not LAZY_ATTRIBUTES.is_available() or _has_several_uses(code, name))


def _has_several_uses(code: CodeType, name: str) -> bool:
    return len({each.opname for each in dis.get_instructions(code) if each.argval == name}) > 1


def _probe() -> bool:
    filling, assigning = (compile(text, "", "exec") for text in ("a.b = a.b or 1", "a.b = 1"))
    return _has_several_uses(filling, "b") and not _has_several_uses(assigning, "b")


LAZY_ATTRIBUTES: Final = Capability(
    "tell a cache from other private attributes",
    "A task does not pause if a step calls a method that sets a private attribute of an argument.",
    _probe,
)
