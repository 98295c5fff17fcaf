"""Wakes the parked claims of workers that take batches.

A new item rarely completes a batch, so it must not cause a proposal as other tasks do. The leader checks first whether
a batch is ready, and otherwise sets a timer for the end of its wait. The timer exists only in memory, because workers
send their claims again after a leader change.
"""

from collections.abc import Callable

import attrs

from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.leader.long_poll import ParkedClaim, QueueAndType
from tq.statemachine.attempts.feature_queues import parse_name

_Profile = tuple[object, ...]


@attrs.define(eq=False)
class _Line:
    """The claims that would take the same batches. Only one of them is proposed at a time."""

    parked: dict[ParkedClaim, None] = attrs.field(factory=dict)
    proposed: set[ParkedClaim] = attrs.field(factory=set)
    timer: Deadline | None = None


class BatchWaits:
    """The parked and proposed claims of the sessions that have batch types.

    Args:
        delay_ms: Returns how long it takes until a claim can get a batch, or None if no item is claimable.
        propose: Proposes a parked claim.
    """

    def __init__(
        self,
        deadlines: Deadlines,
        delay_ms: Callable[[ParkedClaim], int | None],
        propose: Callable[[ParkedClaim], None],
    ) -> None:
        self._deadlines = deadlines
        self._delay_ms = delay_ms
        self._propose = propose
        self.lines: dict[_Profile, _Line] = {}
        self.to_review: dict[_Profile, None] = {}

    @property
    def has_timer(self) -> bool:
        """Whether a claim is waiting for a batch that will become ready with time."""
        return any(line.timer is not None for line in self.lines.values())

    def on_parked(self, request: ParkedClaim, delay_ms: int | None) -> None:
        line = self.lines.setdefault(profile := _profile(request), _Line())
        line.parked[request] = None
        self._set_timer(profile, line, delay_ms)

    def on_proposed(self, request: ParkedClaim) -> None:
        self.lines.setdefault(_profile(request), _Line()).proposed.add(request)

    def remove(self, request: ParkedClaim) -> None:
        """Forget a claim that is no longer parked or proposed."""
        line = self.lines[profile := _profile(request)]
        line.parked.pop(request, None)
        if request in line.proposed:
            line.proposed.remove(request)
            self.to_review[profile] = None  # The claim may have left a batch behind.
        if not line.parked:
            self._set_timer(profile, line, None)
            if not line.proposed:
                del self.lines[profile]

    def wake(self, queue_and_type: QueueAndType) -> None:
        """Check the claims whose next batch may have changed, because a lane has new claimable tasks."""
        queue, lane_name = queue_and_type
        type_, _feature_bits = parse_name(lane_name)
        for profile, line in list(self.lines.items()):
            first = next(iter(line.parked), None)
            if first is not None and queue in first.queues and type_ in first.batches:
                self._review(profile)

    def review(self) -> None:
        """Propose a claim or set a timer in each line whose proposed claim has been applied."""
        to_review, self.to_review = self.to_review, {}
        for profile in to_review:
            self._review(profile)

    def _review(self, profile: _Profile) -> None:
        line = self.lines.get(profile)
        if line is None:
            return
        self._set_timer(profile, line, None)
        if line.parked and not line.proposed:
            first = next(iter(line.parked))
            delay_ms = self._delay_ms(first)
            if delay_ms == 0:
                self._propose(first)
            else:
                self._set_timer(profile, line, delay_ms)

    def _set_timer(self, profile: _Profile, line: _Line, delay_ms: int | None) -> None:
        if line.timer is not None:
            line.timer.cancel()
        line.timer = None if delay_ms is None else self._deadlines.call_later(delay_ms, lambda: self._review(profile))


def _profile(request: ParkedClaim) -> _Profile:
    return request.queues, request.features, *request.batches.items()
