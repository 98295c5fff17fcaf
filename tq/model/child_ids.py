"""Derives the IDs of the tasks that a durable task submits.

Every replay computes the same IDs. An ID is a hash that includes the parent's ID, so the other inputs also prove to the
broker which task a child was created for.
"""

from hashlib import blake2b
from typing import Final

from tq import limits

_TIME_BYTES: Final = 6


def derive_child_id(parent: bytes, seed: bytes, index: int) -> bytes:
    """Return the ID of the task or group at ``index`` in the submission that ``seed`` identifies within ``parent``.

    The ID starts with the timestamp of the parent's ID, so that listings show the two tasks together.
    """
    return parent[:_TIME_BYTES] + _hash(_hash(parent + seed) + index.to_bytes(4))[_TIME_BYTES:]


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=limits.ID_BYTES).digest()


class ChildOrigins:
    """The submissions of one run of a durable task, which it searches only when it retries a child."""

    def __init__(self) -> None:
        self._submissions: list[tuple[bytes, int]] = []
        self._by_id: dict[bytes, tuple[bytes, int]] = {}
        self._indexed_count = 0

    def add(self, seed: bytes, count: int) -> None:
        """Note a submission of ``count`` tasks and groups."""
        self._submissions.append((seed, count))

    def find(self, parent: bytes, id: bytes) -> tuple[bytes, int] | None:
        """Return the seed and index from which ``id`` was derived, or None if it is not a child of this run."""
        # The task's threads may search concurrently, so the count advances only after the IDs are stored.
        end = len(self._submissions)
        for seed, count in self._submissions[self._indexed_count : end]:
            self._by_id.update({derive_child_id(parent, seed, index): (seed, index) for index in range(count)})
        self._indexed_count = end
        return self._by_id.get(id)
