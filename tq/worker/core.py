"""The worker without sockets, threads and time of its own: what to say to the broker, what to run, what to stop.

Theory. The shell tells what happened (a connection opened or was lost, a message came, a handler ended, a signal)
and then calls ``step``: it answers the messages to send now, and leaves orders to the executors in ``jobs``, which
has what runs and what is held. ``wake_ms`` says when to call again though nothing happened. The clock is an argument.

Rules
- One claim at a time, for as many tasks as slots are free, and numbered. It is parked at the broker. If its
  connection is lost before the answer, the same number is sent again: what was granted and not seen comes then.
- While tasks are short, claims are for some more, which are then at hand (``ahead``). If a claim got all that it asked
  for, there are more: then the next one does not wait for a free slot, nor at the broker.
- Outcomes leave in batches (``outbox``), before the claim, so that one entry of the log has both. While tasks are at
  hand they gather for GATHER_MS: who waits for one of those waits behind others anyway, and each message costs the
  broker several times what an outcome does.
- What the broker refuses costs what it was about, and nothing else. A full disk has room some time: until then the
  outcome waits and keeps its lease. An error of the broker's own may pass; after a few tries the attempt has failed by
  it.
- A worker that never had a session ends by a refusal that does not pass by itself: it was told something wrong. One
  that had a session was told right. Somebody is about to mend the broker's certificate, the key, or what it may do: so
  it goes on trying, and keeps what it runs.
- SESSION_LOST: all leases are gone, so all handlers are told; a new session with a new id begins.
- Draining: no claims; what is at hand, and what a parked claim still brings, goes back at once; with nothing left, or
  when the time is over, the session is closed, which gives back what is held without counting an attempt.

Rejected: a claim for each slot that gets free (a sync for each task); replacing the parked claim whenever a slot gets
free (two claims may be granted both, and the worker holds more than it can run); an outcome message for each task
(three times the work at both ends).
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Final, TypeVar

import attrs

from tq import limits
from tq.errors import (
    DiskFull,
    InternalError,
    NotLeader,
    PermissionDenied,
    SessionLost,
    TqError,
    Unauthenticated,
    Unsupported,
    from_wire,
)
from tq.model.enums import FAIL, Feature
from tq.protocol import messages as m
from tq.protocol.outcomes import Item, Said, size_of
from tq.protocol.peer import QUIET_MS, Life, Silence, rid_of
from tq.system import Clock, Random
from tq.worker.attempts.attempt import Job
from tq.worker.attempts.outcomes import instead
from tq.worker.attempts.prefetch import Prefetch
from tq.worker.attempts.side_channel import Asides
from tq.worker.attempts.tracker import Jobs, Statistics
from tq.worker.handlers import Handlers
from tq.worker.session.queue_warnings import UNKNOWN, Doubts
from tq.worker.session.retransmit import Outbox
from tq.worker.session.schedules import Declaring

QUIET_MS_MIN: Final = 50  # after "not now"
FAULT_MS: Final = 1_000  # after an error of the broker's own
REFUSED_MS: Final = 2_000  # after a refusal that somebody has to mend
FAULTS_MAX: Final = 5  # for the same outcome, or checkpoint
REFUSED_BYTES_MAX: Final = 64 * limits.MIB  # of outcomes that wait for room: with more there are no claims
EMPTY_PAUSE_MS_MAX: Final = 100  # between claims that come back empty at once
QUIET_OTHERS_MS: Final = 1_000  # silence of a broker when there are others
LATE_MS: Final = 1_000  # a step so much behind its time means that we could not listen
FOREVER_MS: Final = limits.DURATION_MS_MAX
SLOTS: Final = "slots"  # a feature of brokers: they take claims for more than can begin
STEPS: Final = "steps"  # another one: they keep what tasks remember
LAST_LINES: Final = "last_lines"  # a feature of brokers: they store the log lines of timeouts and crashes
GATHER_MS: Final = 5
LEAVE_MS: Final = 1_000  # for what is in flight after GOAWAY
CLOSE_MS: Final = 3_000  # for the last words

# Events of the log, said aloud:
FAULT: Final = "broker returned an internal error"
NOT_TAKEN: Final = "broker could not process a task update, retrying"
REFUSED: Final = "brokers rejected this worker, retrying"
NOTHING_SAID: Final = "could not report an outcome, the task's lease will expire"

T = TypeVar("T")


class State(enum.Enum):
    RUNNING = "running"
    DRAINING = "draining"
    CLOSING = "closing"  # DEREGISTER_WORKER is to be answered
    OVER = "over"


@attrs.frozen
class Settings:
    name: str
    queues: list[str]
    concurrency: int
    drain_ms: int
    info: dict[str, Any]
    has_others: bool = False  # a broker that is silent can be left for another
    queues_typed: tuple[str, ...] = ()  # somebody's word alone; a slip is possible
    queues_known: tuple[str, ...] = ()  # the app's tasks name them
    crons: Sequence[tuple[str, dict[str, Any]]] = ()  # name and plan of each schedule of the app
    ahead: int = limits.WORKER_AHEAD_DEFAULT  # tasks at hand at most, beyond those that run
    was_let_in: bool = False  # in an earlier life


@attrs.define
class Claim:
    """One that is not answered. rid None: it must be sent (again)."""

    seq: int
    max_n: int
    slots: int  # how many of them can begin at once
    rid: int | None = None
    sent_ms: int = 0

    @property
    def is_ahead(self) -> bool:
        return self.max_n > self.slots


class WorkerCore:
    """See the theory above."""

    def __init__(self, settings: Settings, handlers: Handlers, clock: Clock, random: Random) -> None:
        self.state = State.RUNNING
        self._silence = Silence(QUIET_OTHERS_MS if settings.has_others else QUIET_MS)  # a claim is owed at all times
        self.statistics = Statistics()
        self.session: bytes | None = None  # open at the cluster
        self.told: m.RegisterReply | None = None
        self.failure: TqError | None = None  # why the worker cannot go on
        self.leader: str | None = None  # named by a broker that is not it
        self.answers = 0  # that were no errors; the shell sees from it that a broker serves us
        self.notes: list[tuple[str, dict[str, Any]]] = []  # for the log: event, values
        self._settings = settings
        self._handlers = handlers
        self._clock = clock
        self._random = random
        self._is_connected = False
        self._leave_ms: int | None = None  # GOAWAY: give up the connection then
        self._is_dropped = False
        self._next_rid = map(rid_of, count()).__next__
        self._new_session = random.bytes(limits.ID_BYTES)
        self._register_rid: int | None = None
        self._doubts = Doubts(settings.queues_typed, settings.queues_known)
        self._declaring = Declaring(settings.crons, self._note)
        self._refusals: set[str] = set()  # for good, that were told since a session was opened
        self._seq = 0
        self._claim: Claim | None = None
        self._has_more = False  # the last claim got all that it asked for
        self._empty_claims = 0  # in a row, that came back at once
        self._claim_after_ms = 0
        self._quiet_until_ms = 0
        self._reports: Outbox[Item] = Outbox(size_of, limits.BATCH_TASKS_MAX)
        self.asides = Asides(clock)
        self.ahead = Prefetch(settings.ahead)
        self.jobs = Jobs(
            handlers, clock, self._reports, self.statistics, self._note, settings.concurrency, self.ahead, self.asides
        )  # fmt: skip
        self.finished: Callable[[Job, Said], None] = self.jobs.finished
        self._deregister_rid: int | None = None
        self._drain_until_ms = 0
        self._planned_ms = clock.monotonic_ms() + FOREVER_MS  # when ``step`` should come at the latest

    # ---- the connection ----------------------------------------------------------------------------

    def connected(self, hello: m.HelloReply) -> None:
        """HELLO was answered on a new connection."""
        now_ms = self._clock.monotonic_ms()
        self._is_connected = True
        self._is_dropped = False
        self._leave_ms = None
        self._silence.ends(now_ms)
        self._quiet_until_ms = 0
        self.jobs.set_time(hello.time_ms)
        self.asides.connected([job.context for job in self.jobs.running.values()])
        self.leader = None
        self.jobs.knows_slots = SLOTS in hello.features
        self.jobs.last_lines.is_supported = LAST_LINES in hello.features
        self.asides.remembers = STEPS in hello.features
        self.statistics.connections += 1

    def disconnected(self) -> None:
        """The connection is gone: what it had in flight is sent again on the next one."""
        self._is_connected = False
        self._register_rid = self._deregister_rid = None
        if self._claim is not None:
            self._claim.rid = None
        self._reports.disconnected()
        for outbox in self.asides.outboxes:
            outbox.disconnected()
        self._declaring.disconnected()

    @property
    def was_let_in(self) -> bool:
        """The cluster has taken this worker once, as it was started."""
        return self._settings.was_let_in or self.statistics.sessions > 0

    @property
    def wants_reconnect(self) -> bool:
        """The shell shall close this connection and open another."""
        return self._is_connected and self._is_dropped

    def received(self, message: m.Message) -> None:
        now_ms = self._clock.monotonic_ms()
        self._silence.ends(now_ms)
        kind = message.__class__
        if kind is m.ClaimReply:
            self._claimed(message)  # type: ignore[arg-type]
        elif kind is m.ResultReply:
            self._reported(message)  # type: ignore[arg-type]
        elif isinstance(message, m.CheckpointReply):
            self.asides.answered(message.rid, message.items)
        elif isinstance(message, m.RememberReply):
            self.jobs.lost(self.asides.remembered(message))
        elif isinstance(message, (m.InputsReply, m.StepsReply)):
            self.asides.found(message)
        elif isinstance(message, m.CancelRunning):
            if message.session == self.session:
                self.jobs.cancel(message.tasks)
        elif isinstance(message, m.RegisterReply):
            self._registered(message)
        elif isinstance(message, m.ErrorReply):
            self.refused(message.rid, from_wire(message.error))
        elif isinstance(message, m.DeregisterReply):
            if message.rid == self._deregister_rid:
                self._over()
        elif isinstance(message, m.QueuesReply):
            for values in self._doubts.answered(message):
                self._note(UNKNOWN, values)
        elif isinstance(message, m.DeclareCronsReply):
            self._declaring.answered(message)
        elif isinstance(message, m.GoAway):
            self.leader = message.leader
            self._leave_ms = now_ms + LEAVE_MS

    # ---- time and messages -------------------------------------------------------------------------

    def step(self) -> list[m.Message]:
        """Let time pass; what to send on the present connection now."""
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._planned_ms > LATE_MS:
            # A handler held the loop, or the process stood still: the broker was not silent, we did not listen.
            self._silence.ends(now_ms)
        self._planned_ms = now_ms + FOREVER_MS
        asides = self.asides
        if asides.is_busy:
            asides.look()
            while asides.put_by:
                self.jobs.put_aside(asides.put_by.popleft())
        jobs_ms = self.jobs.wake_ms
        if jobs_ms is not None and jobs_ms <= now_ms:
            self.jobs.fire(now_ms)
        if self.state is State.DRAINING:
            self._drain_on(now_ms)
        elif self.state is State.CLOSING and now_ms >= self._drain_until_ms:
            self._note("could not close the session", {"unreported": self.stats().unreported})
            self._over()
        if not self._is_connected or self._is_dropped:
            return []
        if self._leave_ms is not None:
            self._leave(now_ms)
            return []
        if now_ms < self._quiet_until_ms:
            return []
        out: list[m.Message] = []
        claims: list[m.Message] = []
        if self.session is not None and self.state is State.RUNNING:
            self._add_claim(claims, now_ms)
            out += self._declaring.take(self._next_rid, self.session, now_ms)
        if self._reports.has_waiting:
            self._add_reports(out, now_ms, GATHER_MS if len(self.ahead) and not claims else 0)
        if asides.is_busy and self.session is not None:
            out += asides.take(self._next_rid, self.session, now_ms)
        if self.session is not None:
            out += self.jobs.last_lines.take(self._next_rid, self.session)
        out += claims
        if self.session is None:
            self._add_register(out)
        elif self.state is State.CLOSING:
            self._add_deregister(out)
        self._watch(out, now_ms)
        return out

    def wake_ms(self) -> int | None:
        """When ``step`` must be called again though nothing happened (monotonic), or None."""
        times = []
        jobs_ms = self.jobs.wake_ms
        if jobs_ms is not None:
            times.append(jobs_ms)
        if self.state is State.DRAINING or self.state is State.CLOSING:
            times.append(self._drain_until_ms)
        if self._is_connected and not self._is_dropped:
            now_ms = self._clock.monotonic_ms()
            # As ``step``, which looks no further while it leaves or waits.
            if self._leave_ms is not None:
                times.append(self._leave_ms)
            elif self._quiet_until_ms > now_ms:
                times.append(self._quiet_until_ms)
            else:
                times.append(self._silence.until_ms())
                if self._claim_after_ms > now_ms:
                    times.append(self._claim_after_ms)
                reports_ms = self._reports.wake_ms()
                if reports_ms is not None:
                    times.append(reports_ms)
                declare_ms = self._declaring.wake_ms()
                if declare_ms is not None and self.session is not None and self.state is State.RUNNING:
                    times.append(max(declare_ms, now_ms))
                if self.asides.is_busy and self.session is not None:
                    asides_ms = self.asides.wake_ms(now_ms)
                    if asides_ms is not None:
                        times.append(asides_ms)
        if not times:
            return None
        self._planned_ms = min(times)
        return self._planned_ms

    def _add_register(self, out: list[m.Message]) -> None:
        if self._register_rid is not None or self.state is not State.RUNNING:
            return
        self._register_rid = self._next_rid()
        settings = self._settings
        types = [*self._handlers.types, *Feature][: limits.SESSION_TYPES_MAX]
        out.append(
            m.RegisterWorker(
                self._register_rid, self._new_session, settings.name, types, settings.queues, settings.info
            )
        )  # fmt: skip
        if self._doubts:
            out.append(self._doubts.ask(self._next_rid()))

    def _add_claim(self, out: list[m.Message], now_ms: int) -> None:
        claim = self._claim
        if claim is None:
            if now_ms < self._claim_after_ms or self._reports.refused_bytes > REFUSED_BYTES_MAX:
                return
            held_max = limits.SESSION_TASKS_MAX - len(self.jobs.held)
            free = min(self._settings.concurrency - len(self.jobs.running), held_max)
            more = 0
            if self.jobs.knows_slots and (free > 0 or self._has_more):
                more = min(self.ahead.room(now_ms), held_max - free)
            if free + more <= 0:
                return
            self._seq += 1
            claim = self._claim = Claim(self._seq, free + more, free)
        elif claim.rid is not None:
            return
        claim.rid = self._next_rid()
        claim.sent_ms = now_ms
        assert self.session is not None
        if claim.is_ahead and not self.jobs.knows_slots:  # another broker than the one that it was for
            claim.max_n = claim.slots = max(1, claim.slots)
        wait_ms = limits.CLAIM_WAIT_MS_MAX if claim.slots else 0
        slots = claim.slots if claim.is_ahead else None
        out.append(m.ClaimTask(claim.rid, self.session, claim.seq, [], claim.max_n, wait_ms, slots))

    def _add_reports(self, out: list[m.Message], now_ms: int, gather_ms: int = 0) -> None:
        session = self.session or self._new_session  # the fence is what counts
        taken = self._reports.take(self._next_rid, now_ms, gather_ms)
        out += [m.TaskResult(rid, session, items) for rid, items in taken]

    def _add_deregister(self, out: list[m.Message]) -> None:
        """When all is answered but what was refused and waits: that goes back with the session."""
        if self._deregister_rid is None and not self._reports.has_in_flight:
            assert self.session is not None
            self._deregister_rid = self._next_rid()
            out.append(m.DeregisterWorker(self._deregister_rid, self.session))

    def _watch(self, out: list[m.Message], now_ms: int) -> None:
        """A broker that is silent is asked, then given up."""
        life = self._silence.look(now_ms)
        if life is Life.DEAD:
            self._drop("broker is not responding", silent_ms=now_ms - self._silence.since_ms)
        elif life is Life.ASK:
            out.append(m.Ping(self._next_rid()))

    def _leave(self, now_ms: int) -> None:
        """After GOAWAY: wait a little for what is in flight, but not for a parked claim."""
        assert self._leave_ms is not None
        is_waiting = (
            self._reports.has_in_flight
            or self.asides.saves.has_in_flight
            or self.asides.memories.has_in_flight
            or self._register_rid is not None
            or self._deregister_rid is not None
        )
        if not is_waiting or now_ms >= self._leave_ms:
            self._drop("broker is shutting down")

    def _drop(self, event: str, **values: Any) -> None:
        self._is_dropped = True
        self._note(event, values)

    # ---- sessions ----------------------------------------------------------------------------------

    def _registered(self, reply: m.RegisterReply) -> None:
        if reply.rid != self._register_rid:
            return
        self.answers += 1
        self._register_rid = None
        self._refusals.clear()
        self.session = self._new_session
        self._declaring.opened()
        self.told = reply
        self._seq = 0
        self._claim = None
        self.statistics.sessions += 1
        self._note("session opened", {"session": self.session.hex(), "lease_ms": reply.lease_ms})

    def session_lost(self, session: bytes) -> None:
        """The cluster has ended the session: its leases are gone, another may have its tasks by now."""
        if session != self.session:
            return
        if self.state is State.CLOSING:  # our own good-bye, seen from the parked claim; or it comes to the same
            self._over()
            return
        self._note("session lost", {"session": session.hex(), "running": len(self.jobs.running)})
        self.session = None
        self._new_session = self._random.bytes(limits.ID_BYTES)
        self._claim = None
        self.jobs.lose_all()
        self._drop_refused(lambda _fence: True)

    # ---- grants ------------------------------------------------------------------------------------

    def _claimed(self, reply: m.ClaimReply) -> None:
        self.answers += 1
        claim = self._claim
        if claim is None or reply.rid != claim.rid:
            self.jobs.give_back(reply.grants)
            return
        self._claim = None
        grants = reply.grants
        self._has_more = len(grants) >= claim.max_n
        if not grants:
            if claim.slots:
                self._came_back_empty(claim)
            return
        self._empty_claims = 0
        self.asides.index = reply.index
        if self.state is not State.RUNNING:
            self.jobs.give_back(grants)
            return
        self.jobs.take(grants)

    def _came_back_empty(self, claim: Claim) -> None:
        """Nothing was ready to the end of the wait, or others were faster: then pause, a little longer each time."""
        now_ms = self._clock.monotonic_ms()
        if now_ms - claim.sent_ms >= limits.CLAIM_WAIT_MS_MAX // 2:
            self._empty_claims = 0
            return
        self._empty_claims += 1
        if self._empty_claims > 1:
            pause_ms = min(1 << min(self._empty_claims, 10), EMPTY_PAUSE_MS_MAX)
            self._claim_after_ms = now_ms + pause_ms // 2 + self._random.below(pause_ms)

    def _reported(self, reply: m.ResultReply) -> None:
        self.answers += 1
        items = self._reports.answered(reply.rid)
        answered = self.jobs.answered
        for item, answer in zip(items, reply.items, strict=True):
            if answer.__class__ is list:
                self._came_too_late(item)
            else:
                answered(item[1])

    def heard(self, session: bytes, reply: m.HeartbeatReply) -> None:
        """What the heartbeat's connection brought."""
        if session != self.session:
            return
        if reply.lost:
            self.jobs.lost(reply.lost)
            self._drop_refused({fence for _id, fence in reply.lost}.__contains__)
        self.jobs.cancel(reply.cancel)
        if reply.drain:
            self.drain()

    # ---- the end -----------------------------------------------------------------------------------

    def drain(self) -> None:
        """No more claims; end when what runs has ended, or after ``drain_ms``."""
        if self.state is not State.RUNNING:
            return
        now_ms = self._clock.monotonic_ms()
        self.state = State.DRAINING
        self.asides.patience_ms = 0
        self.jobs.give_back_ahead(now_ms)
        self._drain_until_ms = now_ms + self._settings.drain_ms
        self._note("worker draining", {"running": len(self.jobs.running), "drain_ms": self._settings.drain_ms})

    def _drain_on(self, now_ms: int) -> None:
        if now_ms >= self._drain_until_ms:
            self._quit()
        elif not self.jobs.running and not len(self._reports):
            self._close()

    def _quit(self) -> None:
        """The time to drain is over: handlers are stopped, what they hold goes back with the session."""
        count = self.jobs.quit() + len(self._reports)
        if count:
            self._note("drain timed out, releasing unfinished tasks", {"tasks": count})
        self._close()

    def _close(self) -> None:
        if self.session is None:
            self._over()
        else:
            self.state = State.CLOSING
            self._drain_until_ms = self._clock.monotonic_ms() + CLOSE_MS

    def _over(self) -> None:
        self.state = State.OVER

    def turned_away(self, error: TqError) -> None:
        """By all brokers, for something that does not pass by itself."""
        if not self.was_let_in:
            self.give_up(error)
        elif error.message not in self._refusals:
            self._refusals.add(error.message)
            self._note(REFUSED, {"error": error.message})

    def give_up(self, error: TqError) -> None:
        """The worker cannot go on, and another try would not help."""
        self.failure = error
        self._over()

    def farewell(self, *, elsewhere: bool = False) -> list[m.Message]:
        """The last words of a worker that quits at once. elsewhere: they are not for the present connection."""
        is_over = self.state is State.OVER
        self._over()
        if is_over or self.session is None:
            return []
        if elsewhere:
            self._reports.disconnected()
        elif not self._is_connected or self._is_dropped or self._leave_ms is not None:
            return []
        out: list[m.Message] = []
        now_ms = self._clock.monotonic_ms()
        self.jobs.give_back_ahead(now_ms)
        self._add_reports(out, now_ms)
        out.append(m.DeregisterWorker(self._next_rid(), self.session))
        return out

    # ---- refusals ----------------------------------------------------------------------------------

    def refused(self, rid: int | None, error: TqError) -> None:
        """By the broker, or by the encoder before it got there: it costs what the
        request was about, and nothing else."""
        if rid is None:
            self._drop("broker is closing the connection", error=error.message)
            return
        if rid in self._reports:
            item = self._send_again(self._reports, rid, error)
            if item is not None:
                self._say_instead(item, error)
        elif self._declaring.refused(rid, error, self._clock.monotonic_ms()):
            pass
        elif rid in self.asides.saves:
            save = self._send_again(self.asides.saves, rid, error)
            if save is not None:
                save.done(error)
        elif rid in self.asides.memories:
            memory = self._send_again(self.asides.memories, rid, error)
            if memory is not None:
                memory.done(error)
        elif rid in self.asides.questions:
            question = self._send_again(self.asides.questions, rid, error)
            if question is not None:
                question.got(error)
        elif rid == self._register_rid:
            self._register_rid = None
            self._not_now(error)
        elif rid == self._deregister_rid:
            self._deregister_rid = None
            self._not_now(error)
        elif self._claim is not None and rid == self._claim.rid:
            self._claim.rid = None
            if isinstance(error, Unsupported) and self._claim.is_ahead and self.jobs.knows_slots:
                self.jobs.knows_slots = False  # the leader, behind this broker, is of an older version
            elif isinstance(error, SessionLost):
                assert self.session is not None
                self.session_lost(self.session)
            else:
                self._not_now(error)

    def _not_now(self, error: TqError) -> None:
        """Wait, and look for the leader."""
        wait_ms = self._wait_ms(error)
        self._quiet_until_ms = self._clock.monotonic_ms() + wait_ms
        if is_for_good(error):
            self.turned_away(error)
            return
        event = FAULT if isinstance(error, InternalError) else "broker asked to retry later"
        self._note(event, {"error": error.message, "wait_ms": wait_ms})
        if isinstance(error, NotLeader):
            self.leader = error.leader
            self._drop("looking for the leader", leader=error.leader)

    def _wait_ms(self, error: TqError) -> int:
        """Before the same is asked again: about as long as the broker says."""
        least_ms = REFUSED_MS if is_for_good(error) else FAULT_MS if isinstance(error, InternalError) else QUIET_MS_MIN
        wait_ms = max(round((error.retry_after or 0) * 1000), least_ms)
        return wait_ms // 2 + self._random.below(wait_ms)

    def _send_again(self, outbox: Outbox[T], rid: int, error: TqError) -> T | None:
        """What was refused. The one item that is refused for good, if it is found."""
        is_fault, is_full = isinstance(error, InternalError), isinstance(error, DiskFull)
        if (error.retryable and not is_full) or isinstance(error, (Unauthenticated, PermissionDenied)):
            # It is not about what was sent.
            outbox.again(rid)
            self._not_now(error)
            return None
        if is_fault or is_full:
            self._note(NOT_TAKEN, {"error": error.message})
        tries = FAULTS_MAX if is_fault else math.inf if is_full else 1
        return outbox.refused(rid, self._clock.monotonic_ms(), self._wait_ms(error), tries)

    def _say_instead(self, item: Item, error: TqError) -> None:
        id, fence, outcome, body = item
        said = instead(outcome, body, error)
        values = {"id": id.hex(), "fence": fence, "error": error.message}
        if said is None:
            self._note(NOTHING_SAID, values)
            self.jobs.answered(fence)
        else:
            self._note("broker rejected an outcome", values)
            self._reports.add([id, fence, *said])
            job = self.jobs.held.get(fence)
            if job is not None and outcome != FAIL:  # a rejected failure has been reported already
                self.jobs.notify_failed(job, said[1])

    def _drop_refused(self, is_lost: Callable[[int], bool]) -> None:
        """Outcomes that waited for room until their leases were lost."""
        for item in self._reports.drop_refused(lambda item: is_lost(item[1])):
            self._came_too_late(item)

    def _came_too_late(self, item: Item) -> None:
        self.jobs.answered(item[1])
        self.statistics.stale += 1
        self._note("outcome discarded because the lease was lost", {"id": item[0].hex(), "fence": item[1]})

    def _note(self, event: str, values: dict[str, Any]) -> None:
        self.notes.append((event, values))

    # ---- looking -----------------------------------------------------------------------------------

    def stats(self) -> Statistics:
        statistics = self.statistics
        running = self.jobs.running
        statistics.running = len(running)
        statistics.stuck = sum(1 for job in running.values() if job.is_given_up)
        statistics.unreported = len(self._reports)
        return statistics


def is_for_good(error: TqError) -> bool:
    """Until somebody mends something."""
    return not error.retryable and not isinstance(error, InternalError)
