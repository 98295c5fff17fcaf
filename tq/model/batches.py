"""``BatchRule``, with which a worker session asks for the tasks of one type in batches."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple


class BatchRule(NamedTuple):
    """How the tasks (*items*) of one type are combined into batches.

    Attributes:
        size: The maximum number of items in a batch.
        wait_ms: How long an item may wait for its batch to fill.
        summed: The names of the limits that have a cost per item. Other limits are charged once per batch.
    """

    size: int
    wait_ms: int
    summed: tuple[str, ...] = ()


def rules_to_wire(rules: Iterable[tuple[str, BatchRule]]) -> list[list[Any]]:
    """Convert pairs of a task type and its rule to ``[type, size, wait_ms, summed]``."""
    return [[type_, size, wait_ms, list(summed)] for type_, (size, wait_ms, summed) in rules]


def rules_from_wire(rows: Iterable[Sequence[Any]]) -> dict[str, BatchRule]:
    return {type_: BatchRule(size, wait_ms, tuple(summed)) for type_, size, wait_ms, summed in rows}
