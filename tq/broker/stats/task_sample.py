"""A bounded sample of task IDs, in which every task has the same chance of being included."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

SAMPLES_MAX: Final = 64
"""A sample always has fewer IDs than this. The number must be even."""


class TaskSample:
    """One ID out of every ``weight`` consecutive IDs that were added.

    The sample starts with every ID. Whenever it fills up, half of the IDs are dropped and the weight doubles. Keeping
    only the first IDs would be simpler, but the first tasks of a burst have the shortest waits.

    The choice within each block of ``weight`` IDs is pseudorandom, so that a periodic workload cannot distort the
    sample. It is derived from the IDs, which keeps simulations reproducible.

    Attributes:
        ids: The sampled task IDs.
        weight: The number of tasks that each sampled ID represents.
    """

    __slots__ = ("_added_count", "_next_position", "ids", "weight")

    def __init__(self) -> None:
        self.ids: list[bytes] = []
        # How many tasks each kept ID represents. This doubles whenever the sample is full.
        self.weight = 1
        self._added_count = 0
        self._next_position = 0  # The position, among all added IDs, of the next ID to keep.

    def add(self, ids: Sequence[bytes]) -> None:
        """Add task IDs, of which the sample keeps one from each block of ``weight`` consecutive IDs.

        The loop jumps from one chosen position to the next, so the other IDs cost nothing.
        """
        first_position = self._added_count
        self._added_count += len(ids)
        while self._next_position < self._added_count:
            self.ids.append(ids[self._next_position - first_position])
            if len(self.ids) == SAMPLES_MAX:
                self._drop_half()
            # Choose a pseudorandom position in the next block, so that a periodic workload cannot distort the sample.
            offset = 0 if self.weight == 1 else _hash(self.ids[-1]) % self.weight
            self._next_position = len(self.ids) * self.weight + offset

    def _drop_half(self) -> None:
        """Keep one ID of each adjacent pair, which then represents the tasks of both."""
        choices = _hash(b"".join(self.ids))  # One bit for each pair.
        self.ids = [self.ids[2 * pair + (choices >> pair & 1)] for pair in range(SAMPLES_MAX // 2)]
        self.weight *= 2


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest())
