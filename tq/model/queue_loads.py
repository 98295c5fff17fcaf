"""The part of a worker's slots that one of its queues is using."""

from typing import Final, NamedTuple

SHARES_SLOTS_INFO: Final = "shares_slots"
"""The entry in a worker's ``info`` which states that it has no order of preference among its queues."""


class QueueLoad(NamedTuple):
    """One queue's use of a worker.

    Attributes:
        slots: The number of slots that its tasks occupy, except those that short tasks will free immediately.
        has_short_tasks: Whether its tasks finish so quickly that they can be prefetched.
    """

    slots: int
    has_short_tasks: bool
