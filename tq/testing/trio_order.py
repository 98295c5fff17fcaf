# ruff: noqa: TID251 - replaces trio's own random generator
"""Makes trio's scheduling order depend only on a seed.

Trio randomizes the order of tasks that are ready together, so that programs do not rely on it. It has a private switch
for tools that must repeat a run, which pytest-trio also uses for Hypothesis. The switch affects all trio code in the
process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from trio._core import _run


@contextmanager
def deterministic_scheduling(seed: int) -> Iterator[None]:
    """Schedule trio tasks by the seed during the block. Does nothing if this version of trio lacks the switch."""
    if not (hasattr(_run, "_r") and hasattr(_run, "_ALLOW_DETERMINISTIC_SCHEDULING")):
        yield
        return
    before = _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING
    _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING = Random(seed), True  # type: ignore[misc]
    try:
        yield
    finally:
        _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING = before  # type: ignore[misc]
