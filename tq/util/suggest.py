"""Suggestions for misspelled names."""

from collections.abc import Iterable, Sequence
from typing import Protocol
lazy import difflib


class Worker(Protocol):
    """The part of ``WorkerInfo`` that suggestions need."""

    @property
    def queues(self) -> Sequence[str]: ...
    @property
    def types(self) -> Sequence[str]: ...


def describe_similar_work(workers: Iterable[Worker], type: str) -> str:
    """Explain why no worker takes tasks of ``type``: the workers serve other queues, or run a type with a similar name.

    Returns an empty string if neither applies.
    """
    all_workers = list(workers)
    queues = sorted({name for worker in all_workers if type in worker.types for name in worker.queues})
    if queues:
        return f"the workers that can run {type} only serve these queues: {', '.join(queues)}"
    similar = find_similar_types(type, sorted({name for worker in all_workers for name in worker.types}))
    return f"did you mean the task type {' or '.join(similar)}?" if similar else ""


def find_similar_types(type: str, names: list[str]) -> list[str]:
    """Return the names that equal ``type`` once their module prefix is removed, or else the closest spelling."""
    return [name for name in names if name.endswith(f".{type}")] or find_closest(type, names)


def find_closest(name: str, candidates: Iterable[str]) -> list[str]:
    """Return a list with the candidate closest to ``name``, ignoring case, or an empty list if none is close."""
    by_folded_name = {other.casefold(): other for other in sorted(candidates)}

    return [by_folded_name[match] for match in difflib.get_close_matches(name.casefold(), by_folded_name, 1)]
