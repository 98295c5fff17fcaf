"""Claims: fed when something is ready, parked when nothing is.

Rules
- A claim is proposed only when this leader sees a ready task for it, or one that is submitted in the same entry, or
  when it repeats the number of the session's last grant and some of that is still held (its reply may be lost); what is
  granted is decided by the log. No other grant comes under that number, so with nothing left it waits a little, and
  gets nothing. A lower number is refused.
- Submissions take parked claims along into their entry, behind all of them: the task is assigned when it is accepted,
  and an entry and a sync are saved. What they bring is a guess (the first task of a batch speaks for all; one may be
  there already): a claim that finds nothing is back at the head of the line, tasks that none took wake others.
- A queue that is paused, or has reached its limits, is to a claim as an empty one: it is not proposed for, not woken
  for, and waits on.
- Tasks that become ready wake parked claims in the order in which those were parked, and exactly as many as
  the tasks can feed.
- Before a claim is answered with nothing that no entry has said, this node makes sure that it still leads: one that was
  cut off does not know what is ready.
- A parked claim dies with its connection and at its time. A session has one parked claim; a second one (after a
  reconnect) takes its place, and the first is answered with nothing.
- A claim that was beaten to its tasks goes back to the head of the line; its wait is not renewed.
- A claim that is given up is answered with nothing. What the log grants to it nevertheless goes back at once.
- A worker may want more than it can begin. It gets them where nobody else could begin them: beside another parked claim
  it gets as many as it has free slots, and without a free slot it is not parked. While the state has nothing of the
  format that grants them under their rules, that holds at all times.
- What a woken claim leaves (it was refused, its session ended or holds all it may, one reply holds no more, or it
  took others of higher priority) wakes the next ones: no task is ready while a claim that could take it sleeps.
- An entry costs what it touches, not what waits: a claim is woken for one queue and type, and when it is back, these
  are looked at again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.histogram import Histogram
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import text_bytes
from tq.broker.core.requester import Requester
from tq.broker.leader.lease_holders import LeaseHolders
from tq.broker.leader.long_poll import ParkedClaim, ParkedClaims, QueueAndType
from tq.broker.replica.applier import Applier
from tq.broker.replica.leader_check import ConfirmLeader
from tq.errors import InvalidRequest, TqError
from tq.model.enums import FEATURES
from tq.statemachine.commands import Claim, ClaimAhead
from tq.statemachine.views import queries

CLAIM_BYTES: Final = 64
"""Of one in an entry, besides the names of its queues; roughly."""
REUSED_SEQ_WAIT_MS: Final = 250
"""So long a claim is held whose number brings nothing any more: who never raises it must not ask without a pause, and
who had bad luck with a connection goes on soon."""


class ClaimManager:
    def __init__(
        self, context: NodeContext, applier: Applier, propose: Propose, confirm: ConfirmLeader, holders: LeaseHolders
    ) -> None:
        """confirm: asks whether this node still leads."""
        self._clock = context.clock
        self._deadlines = context.deadlines
        self._applier = applier
        self._propose = propose
        self._confirm_leader = confirm
        self._lease_holders = holders
        self.wait_times = Histogram()  # of claims that were granted something
        self._parked: dict[bytes, ParkedClaim] = {}  # by session
        self._parked_index = ParkedClaims()
        self._proposed: dict[
            bytes, dict[ParkedClaim, QueueAndType | None]
        ] = {}  # by session, and what it was woken for
        self._tasks_being_claimed: dict[QueueAndType, int] = {}  # how many tasks those take that were woken for it
        self._expected: dict[QueueAndType, int] = {}  # tasks that wait to be proposed
        self._pairs_to_recheck: dict[
            QueueAndType, None
        ] = {}  # a claim that was woken for it is back, and may have left some
        self._is_stopped = False

    def claim(
        self, asker: Requester, rid: int, claim: Claim, queues: tuple[str, ...], types: Iterable[str], wait_ms: int
    ) -> None:
        """Answer a claim now, or park it for ``wait_ms``. Raises InvalidRequest: its number is an old one."""
        last_seq = self._last_seq(claim.session)
        if claim.seq < last_seq:
            raise InvalidRequest.of(
                "seq", claim.seq, f"must be at least {last_seq}, the sequence number of the session's last grant"
            )
        is_repeated = claim.seq == last_seq and bool(self._tasks_held_from(claim.session, last_seq))
        if claim.seq == last_seq and not is_repeated:
            queues, wait_ms = (), min(wait_ms, REUSED_SEQ_WAIT_MS)
        is_vain = False
        if isinstance(claim, ClaimAhead) and not claim.slots:
            wait_ms, is_vain = 0, not self._can_prefetch
        queues = tuple(dict.fromkeys(queues))
        now_ms = self._clock.monotonic_ms()
        known = frozenset(types)
        waiting = ParkedClaim(
            asker, rid, claim, queues, known - FEATURES, known & FEATURES, now_ms + wait_ms, now_ms
        )  # fmt: skip
        former = self._parked.get(claim.session)
        if former is not None:
            self._unpark(former)
            self._reply(former, [], self._applier.applied_index)
        if is_repeated or (self._applier.machine.has_ready(queues, waiting.types, waiting.features) and not is_vain):
            self._propose_claim(waiting)
        elif wait_ms <= 0:
            self._confirm_and_reply_empty(waiting)
        else:
            self._park(waiting, wait_ms)

    def expect_tasks(self, queue: str, type_: str, count: int) -> None:
        """Tasks that are in the proposer's queue, and ready once they are accepted."""
        pair = (queue, type_)
        if self._parked_index.first(pair) is not None:
            self._expected[pair] = self._expected.get(pair, 0) + count

    def wake_for_expected(self, *, has_capacity: bool) -> None:
        """The next entry is about to be made: wake claims for what it brings. has_room: the proposer takes them; if
        not, they sleep until the tasks are ready."""
        if not self._expected:
            return
        expected, self._expected = self._expected, {}
        if not has_capacity:
            return
        machine = self._applier.machine
        for pair, count in expected.items():
            number = machine.queue_number(pair[0])
            self._wake(pair, count if number is None else min(count, machine.queue_capacity(number)))

    def on_tasks_ready(self, ready: Mapping[tuple[int, int], int]) -> None:
        """``{(queue, type): tasks}`` that could not be claimed before the last
        entry; those that it granted do not count."""
        machine = self._applier.machine
        for (queue, type_), count in ready.items():
            left = machine.ready_counts.get((queue, type_), 0)
            if left:
                self._wake((machine.queue_name(queue), machine.lane_name(type_)), min(count, left))

    def wake_for_remaining(self) -> None:
        """After each entry: wake claims for what those that came back did not take,
        less what others are on the way for."""
        if not self._pairs_to_recheck:
            return
        owed, self._pairs_to_recheck = self._pairs_to_recheck, {}
        machine = self._applier.machine
        for pair in owed:
            queue, type_ = machine.queue_number(pair[0]), machine.lane_number(pair[1])
            if queue is not None and type_ is not None:
                left = min(machine.ready_counts.get((queue, type_), 0), machine.queue_capacity(queue))
                self._wake(pair, left - self._tasks_being_claimed.get(pair, 0))

    def stop(self) -> None:
        """Answer all parked claims with nothing granted, and park none from now on."""
        self._is_stopped = True
        self.clear(None)

    def clear(self, error: TqError | None) -> None:
        """Answer all parked claims: with the error, or with nothing granted."""
        self._expected.clear()
        for waiting in list(self._parked.values()):
            self._unpark(waiting)
            if error is None:
                self._reply(waiting, [], self._applier.applied_index)
            else:
                waiting.requester.send_error(waiting.rid, error)

    def give_up(self, asker: Requester, rid: int, session: bytes, seq: int) -> None:
        """Nobody waits for its answer any more. If it was answered before, what was granted goes back."""
        parked = self._parked.get(session)
        for waiting in (parked, *self._proposed.get(session, ())):
            if waiting is not None and waiting.rid == rid and waiting.requester is asker:
                waiting.is_abandoned = True
                self._unpark(waiting)
                self._reply(waiting, [], self._applier.applied_index)
                return
        self._lease_holders.release(session, self._tasks_held_from(session, seq))

    def on_session_ended(self, session: bytes, error: TqError) -> None:
        waiting = self._parked.get(session)
        if waiting is not None:
            self._unpark(waiting)
            waiting.requester.send_error(waiting.rid, error)

    def release_undelivered(self, session: bytes, grants: list[Any]) -> None:
        """Give back grants that never left this node.

        Not if the worker is back already and has asked for them again: it would be told of a grant that is gone."""
        seq = self._last_seq(session)
        is_asked_again = any(
            waiting.claim.seq == seq and not waiting.is_abandoned and not waiting.requester.is_closed
            for waiting in self._proposed.get(session, ())
        )
        if not is_asked_again:
            self._lease_holders.release(session, [(queries.id_of_spec(grant[0]), grant[3]) for grant in grants])

    def __len__(self) -> int:
        return len(self._parked)

    # ---- what the log says of a session ------------------------------------------------------------

    def _last_seq(self, session: bytes) -> int:
        return queries.last_seq(self._applier.txn, session)

    def _tasks_held_from(self, session: bytes, seq: int) -> list[tuple[bytes, int]]:
        return queries.leases_of_claim(self._applier.txn, session, seq)

    # ---- one claim ---------------------------------------------------------------------------------

    def _wake(self, pair: QueueAndType, count: int) -> None:
        """Feed the first parked claims for ``count`` tasks."""
        while count > 0 and (waiting := self._parked_index.first(pair)) is not None:
            self._unpark(waiting)
            has_others = self._parked_index.first(pair) is not None
            count -= self._propose_claim(waiting, pair, has_others=has_others)

    @property
    def _can_prefetch(self) -> bool:
        return self._applier.machine.format >= ClaimAhead.SINCE

    def _propose_claim(
        self, waiting: ParkedClaim, pair: QueueAndType | None = None, *, has_others: bool = False
    ) -> int:
        """pair: what it was woken for. has_others: who wait for the same. How many tasks it may take."""
        claim = waiting.claim
        if isinstance(claim, ClaimAhead) and claim.slots and (has_others or not self._can_prefetch):
            claim = Claim(claim.session, claim.seq, claim.queues, claim.slots)
        waiting.proposed_count = claim.max_n
        self._proposed.setdefault(claim.session, {})[waiting] = pair
        if pair is not None:
            self._tasks_being_claimed[pair] = self._tasks_being_claimed.get(pair, 0) + claim.max_n
        size = CLAIM_BYTES + text_bytes(claim.queues)
        try:
            self._propose(
                claim, claim.max_n, size, lambda answer, index: self._on_claim_applied(waiting, answer, index)
            )
        except TqError as error:  # as many commands as the broker holds: the caller may be the log itself
            self._untrack_proposal(waiting)
            waiting.requester.send_error(waiting.rid, error)
        return claim.max_n

    def _untrack_proposal(self, waiting: ParkedClaim) -> None:
        session = waiting.claim.session
        of_session = self._proposed[session]
        pair = of_session.pop(waiting)
        if not of_session:
            del self._proposed[session]
        if pair is None:
            return
        self._pairs_to_recheck[pair] = None
        self._tasks_being_claimed[pair] -= waiting.proposed_count
        if not self._tasks_being_claimed[pair]:
            del self._tasks_being_claimed[pair]

    def _on_claim_applied(self, waiting: ParkedClaim, answer: object, index: int) -> None:
        self._untrack_proposal(waiting)
        if waiting.is_abandoned:  # and answered
            if isinstance(answer, list) and answer:
                self.release_undelivered(waiting.claim.session, answer)
            return
        if isinstance(answer, TqError):
            waiting.requester.send_error(waiting.rid, answer)
            return
        assert isinstance(answer, list)
        left_ms = waiting.deadline_ms - self._clock.monotonic_ms()
        if (
            answer
            or self._is_stopped
            or left_ms <= 0
            or waiting.requester.is_closed
            or waiting.claim.session in self._parked
            or waiting.claim.seq <= self._last_seq(waiting.claim.session)  # it will never get any
            # Ready tasks, and yet nothing: the session holds all it may. To ask again would
            # change nothing; here the worker decides.
            or self._applier.machine.has_ready(waiting.queues, waiting.types, waiting.features)
        ):
            self._reply(waiting, answer, index)
        else:
            self._park(waiting, left_ms)

    def _park(self, waiting: ParkedClaim, left_ms: int) -> None:
        self._parked[waiting.claim.session] = waiting
        self._parked_index.add(waiting)
        waiting.deadline = self._deadlines.call_later(left_ms, lambda: self._on_timeout(waiting))
        waiting.requester.on_close[waiting] = lambda: self._unpark(waiting)

    def _unpark(self, waiting: ParkedClaim) -> None:
        session = waiting.claim.session
        if self._parked.get(session) is not waiting:
            return
        del self._parked[session]
        self._parked_index.remove(waiting)
        waiting.requester.on_close.pop(waiting, None)
        if waiting.deadline is not None:
            waiting.deadline.cancel()

    def _on_timeout(self, waiting: ParkedClaim) -> None:
        self._unpark(waiting)
        self._confirm_and_reply_empty(waiting)

    def _confirm_and_reply_empty(self, waiting: ParkedClaim) -> None:
        self._confirm_leader(
            waiting.requester, waiting.rid, lambda _index: self._reply(waiting, [], self._applier.applied_index)
        )

    def _reply(self, waiting: ParkedClaim, grants: list[Any], index: int) -> None:
        if grants:
            grants = queries.attach_inputs(self._applier.txn, grants)
            self.wait_times.observe((self._clock.monotonic_ms() - waiting.started_ms) / 1000)
        waiting.requester.send_grants(waiting.rid, index, waiting.claim.session, grants)


assert limits.SESSION_CLAIMS_PARKED_MAX == 1  # what `_parked` is keyed by
