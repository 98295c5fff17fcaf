"""Injects a fault at each point of a run in turn."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

EVERY_POINT = 0
"""Stands for all points of a kind in a single run."""
Selection = Callable[[str, Sequence[int]], Sequence[int]]
"""Receives a kind of fault and its points, and returns the points to check."""


def each_point(kind: str, points: Sequence[int]) -> Sequence[int]:
    return points


class Triggers:
    """Counts the points at which faults can happen in a run, and chooses among them.

    Attributes:
        points: The chosen point for each kind of fault, counted from 1, such as ``{"write": 3}``.
        passed: The number of points of each kind that the current run has passed.
    """

    def __init__(self) -> None:
        self.choose({})

    def __str__(self) -> str:
        return ", ".join(f"{kind} at {point}" for kind, point in self.points.items())

    def choose(self, points: dict[str, int]) -> None:
        self.points = points
        self.passed: Counter[str] = Counter()

    def is_due(self, kind: str) -> bool:
        """Count one point of this kind, and return whether the fault happens there."""
        self.passed[kind] += 1
        return self.points.get(kind) in (self.passed[kind], EVERY_POINT)

    def sweep(self, select: Selection, points: dict[str, int], done: frozenset[str] = frozenset()) -> Iterator[None]:
        """Choose every combination of the selected points in turn. The caller makes one run for each iteration.

        The first run has no fault and counts the points. A fault can add points of other kinds, so those are counted
        again.
        """
        self.choose(points)
        yield
        for kind, count in sorted(self.passed.items()):
            if kind not in done:
                done |= {kind}
                for point in select(kind, range(1, count + 1)):
                    yield from self.sweep(select, {**points, kind: point}, done)
