"""Names that are near to one that nobody has: mostly it is a slip."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Sequence
from typing import Protocol


class Worker(Protocol):
    """As ``WorkerInfo``."""

    @property
    def queues(self) -> Sequence[str]: ...
    @property
    def types(self) -> Sequence[str]: ...


def describe_similar_work(workers: Iterable[Worker], type: str) -> str:
    """What these workers do that is near to a type which none of them takes from its queue; empty if nothing is."""
    found = list(workers)
    from_queues = sorted({name for worker in found if type in worker.types for name in worker.queues})
    if from_queues:
        return f"the workers that can run {type} only serve these queues: {', '.join(from_queues)}"
    near = find_similar_types(type, sorted({name for worker in found for name in worker.types}))
    return f"did you mean the task type {' or '.join(near)}?" if near else ""


def find_similar_types(type: str, names: list[str]) -> list[str]:
    """Those that end so, without their module; else the one that is written nearly so."""
    return [name for name in names if name.endswith(f".{type}")] or find_closest(type, names)


def find_closest(name: str, known: Iterable[str]) -> list[str]:
    """The one that is written nearly so, if there is one."""
    folded = {other.casefold(): other for other in sorted(known)}
    return [folded[near] for near in difflib.get_close_matches(name.casefold(), folded, 1)]
