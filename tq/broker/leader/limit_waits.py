"""Steps' requests for named limits, which wait at the leader like parked claims.

The first command opens the request in the store, which gives it a position. A request that is not granted is parked at
the limit that blocks it longest, in the order of priority and position. When an entry changes that limit, the first
requests are proposed again, as many as the limit has capacity for. The limit's stored timer marks the passing of time.

A new request never starts with its first command while others are parked at one of its limits. A step that ends would
otherwise hand its slot to the next step of the same task every time.
"""

from collections.abc import Sequence
from typing import Final

import attrs
from sortedcontainers import SortedKeyList

from tq.broker.core.context import NodeContext
from tq.broker.core.deadlines import Deadline
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import ITEM_BYTES, text_bytes
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.errors import TqError
from tq.model.named_limits import AcquireOutcome
from tq.protocol import messages as m
from tq.statemachine.commands import LimitsAcquire
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.gated_lanes import add_count
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.limit_index import read_charge
from tq.statemachine.limits.named_limit import NEVER

REVIEWED_PER_TURN_MAX: Final = 100
"""How many of a limit's parked requests one turn of the event loop examines."""


@attrs.define(eq=False)
class _Wait:
    """A request that has no response yet.

    Attributes:
        parked_at: The ID of the limit at which it is parked, or None while it is proposed.
        start_ms: The monotonic time before which it cannot start, if that is known.
        is_over: Whether it must get its response as soon as its command is applied.
    """

    requester: Requester
    message: m.AcquireLimits
    deadline_ms: int
    position: bytes = b""
    parked_at: bytes | None = None
    start_ms: int | None = None
    is_over: bool = False
    deadline: Deadline | None = None

    @property
    def key(self) -> tuple[bytes, int, int]:
        return self.message.id, self.message.fence, self.message.number


class LimitWaits:
    """Proposes the requests of steps, and parks those that must wait."""

    def __init__(self, context: NodeContext, applier: Applier, propose: Propose) -> None:
        self._clock = context.clock
        self._deadlines = context.deadlines
        self._applier = applier
        self._propose = propose
        self._waits: dict[tuple[bytes, int, int], _Wait] = {}
        self._parked: dict[bytes, SortedKeyList] = {}  # By limit.
        self._proposed_counts: dict[bytes, int] = {}  # By the limit at which the requests were parked.
        self._to_review: dict[bytes, None] = {}
        self._is_stopped = False

    def acquire(self, requester: Requester, message: m.AcquireLimits) -> None:
        """Respond when the request is granted or its wait is over. It replaces an earlier one with the same number."""
        wait = _Wait(requester, message, self._clock.monotonic_ms() + message.wait_ms)
        self.end_wait(*wait.key)
        self._waits[wait.key] = wait
        may_start = not any(limit_id(name, key) in self._parked for name, key, _cost in message.uses)
        self._submit(wait, LimitsAcquire(*wait.key, message.uses, message.step, may_start), None)

    def end_wait(self, id: bytes, fence: int, number: int) -> None:
        """Stop waiting for a request, because it is repeated or withdrawn."""
        wait = self._waits.get((id, fence, number))
        if wait is not None:
            self._end(wait)

    def on_entry_applied(self, changed_limits: Sequence[bytes]) -> None:
        """Propose the parked requests that may start now."""
        if self._parked:
            self._to_review |= dict.fromkeys(changed_limits)
            self._review_limits()

    def stop(self) -> None:
        """End all waits, and allow no further ones, because the broker is stopping."""
        self._is_stopped = True
        self.clear()

    def clear(self) -> None:
        """End all waits. The workers repeat their requests, which keep their positions."""
        for wait in list(self._waits.values()):
            self._end(wait)

    def __len__(self) -> int:
        """Return the number of requests that have no response yet."""
        return len(self._waits)

    def _submit(self, wait: _Wait, command: LimitsAcquire, source: bytes | None) -> None:
        """Propose a request. ``source`` is the limit at which it was parked."""
        if source is not None:
            add_count(self._proposed_counts, source, 1)

        def on_applied(result: object, _index: int) -> None:
            if source is not None:
                add_count(self._proposed_counts, source, -1)
                if source in self._parked:
                    self._to_review[source] = None
            if isinstance(result, TqError):
                self._forget(wait)
                wait.requester.send_error(wait.message.rid, result)
            elif result != AcquireOutcome.WAITING:
                self._reply(wait, AcquireOutcome(result))  # type: ignore[arg-type]
            elif wait.is_over or self._is_stopped or wait.requester.is_closed:
                self._reply(wait)
            else:
                self._park(wait, self._applier.machine.gates(), is_retry=command.may_start)

        size = ITEM_BYTES + text_bytes([command.step, *[name + (key or "") for name, key, _cost in command.uses]])
        try:
            self._propose(command, 1, size, on_applied)
        except TqError as error:  # This can run while an entry is applied, where an exception stops the node.
            on_applied(error, 0)

    def _park(self, wait: _Wait, gates: Gates, *, is_retry: bool = True) -> None:
        """Park a request at the limit that blocks it, or respond if waiting is pointless."""
        message = wait.message
        request = read_charge(self._applier.txn, message.id, message.number)
        if request is None or request.charged_ms is not None:  # It was withdrawn, or the session has too many.
            self._reply(wait)
            return
        obstacles = gates.waits(request.uses, request.place)
        now_ms, start_ms = self._clock.monotonic_ms(), obstacles[0].start_ms if obstacles else gates.now_ms
        wait.start_ms = now_ms + start_ms - gates.now_ms if start_ms < NEVER else None
        remaining_ms = wait.deadline_ms - now_ms
        is_too_late = wait.start_ms is not None and wait.start_ms > wait.deadline_ms
        is_hopeless = message.is_idle and (is_too_late or any(obstacle.is_outranked for obstacle in obstacles))
        # A request that has only been queued behind others gets its try even if it may not wait.
        if is_hopeless or (remaining_ms <= 0 and (is_retry or obstacles)):
            self._reply(wait)
            return
        ids = [obstacle.limit.id for obstacle in obstacles] or [limit_id(name, key) for name, key, _ in request.uses]
        id = ids[0] if obstacles else next((id for id in ids if id in self._parked), ids[0])
        wait.position, wait.parked_at = request.position, id
        if id not in self._parked:
            self._parked[id] = SortedKeyList(key=lambda wait: wait.position)
        self._parked[id].add(wait)
        wait.deadline = self._deadlines.call_later(max(0, remaining_ms), lambda: self._end(wait))
        wait.requester.on_close[wait] = lambda: self._forget(wait)
        if not obstacles:
            self._to_review[id] = None

    def _review_limits(self) -> None:
        if self._to_review:
            to_review, self._to_review = self._to_review, {}
            gates = self._applier.machine.gates()
            for id in to_review:
                self._review(id, gates)

    def _review(self, id: bytes, gates: Gates) -> None:
        """Propose a limit's first requests, and move those that another limit blocks there."""
        for _ in range(REVIEWED_PER_TURN_MAX):
            if id not in self._parked:
                return
            wait: _Wait = self._parked[id][0]
            request = read_charge(self._applier.txn, wait.message.id, wait.message.number)
            obstacles = [] if request is None else gates.waits(request.uses, request.place)
            if any(obstacle.limit.id == id for obstacle in obstacles):
                return
            # A request can also wait here for the end of the pause of all keys, and then needs no capacity.
            capacity = max(1, gates.limit(id).capacity(gates.now_ms))
            if request is not None and not obstacles and self._proposed_counts.get(id, 0) >= capacity:
                return
            self._unpark(wait)
            if request is None or obstacles:
                self._park(wait, gates)
            else:
                self._submit(wait, LimitsAcquire(*wait.key, uses=[]), id)
        self._to_review[id] = None
        self._deadlines.call_later(0, self._review_limits)

    def _end(self, wait: _Wait) -> None:
        """Respond to a parked request now, and to a proposed one when its command is applied."""
        wait.is_over = True
        if (id := wait.parked_at) is not None:
            self._reply(wait)
            if id in self._parked:  # The next request may not be blocked by what blocked this one.
                self._to_review[id] = None

    def _reply(self, wait: _Wait, outcome: AcquireOutcome = AcquireOutcome.WAITING) -> None:
        self._forget(wait)
        delay_ms = None
        if outcome is AcquireOutcome.WAITING and wait.start_ms is not None:
            delay_ms = max(0, wait.start_ms - self._clock.monotonic_ms())
        wait.requester.send(m.AcquireLimitsReply(wait.message.rid, self._applier.applied_index, int(outcome), delay_ms))

    def _forget(self, wait: _Wait) -> None:
        self._unpark(wait)
        if self._waits.get(wait.key) is wait:
            del self._waits[wait.key]

    def _unpark(self, wait: _Wait) -> None:
        id, wait.parked_at = wait.parked_at, None
        if id is None:
            return
        self._parked[id].remove(wait)
        if not self._parked[id]:
            del self._parked[id]
        wait.requester.on_close.pop(wait, None)
        if wait.deadline is not None:
            wait.deadline.cancel()
