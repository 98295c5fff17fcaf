"""Hypothesis applies the same entries to the real state machine and the reference model, and compares all visible
state.

Each entry has several valid or invalid commands, and timestamps usually increase. At the end, the entries are applied
again on LMDB and on a store that is rolled back midway, and all digests must match. ``TQ_LONG=1`` runs more and longer
examples, and compares the full state after each entry.
"""

import os
import tempfile
from pathlib import Path
from typing import Any

import cbor2
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from tests.simulation.statemachine.harness import START_MS, Harness, job_filter, state_digest
from tq import limits
from tq.errors import InvalidRequest
from tq.model import task_spec
from tq.model.enums import Feature, Outcome, State
from tq.sim.clock import VirtualClock
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Timer
from tq.statemachine.decode import to_array
from tq.statemachine.salvage.rehearsal import rehearse
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.store.lmdb_store import LmdbStore
from tq.store.memory import MemoryStore
from tq.system import RealDisk

LONG = bool(os.environ.get("TQ_LONG"))
CHECKED_EVERY = 10  # Entries between table checks. Table errors persist, and responses are compared immediately.
NAMES = [b"%c" % letter for letter in b"abcdefghijkl"]
IDS = [name.ljust(16, b"\0") for name in NAMES]
SESSIONS = [b"session-1".ljust(16, b"\0"), b"session-2".ljust(16, b"\0"), b"session-3".ljust(16, b"\0")]
OPERATIONS = [(b"operation-%d" % n).ljust(16, b"\0") for n in range(4)]
KEYS = ["aaaaaaaaaaaa", "bbbbbbbbbbbb", "cccccccccccc"]
QUEUES = ["default", "q1", "q2"]
CRONS = ["nightly", "report"]
TYPES = ["echo", "mail", "t3", "t4", "t5"]

OUTCOMES = [outcome for outcome in Outcome if outcome is not Outcome.FOLLOW]  # The model omits delegation.
UNDOS = [(b"undo-%d" % n).ljust(16, b"\0") for n in range(4)]
PROMISES = [name.ljust(16, b"\0") for name in (b"x", b"y", b"z")]

ids = st.sampled_from(IDS)
some_ids = st.lists(ids, min_size=1, max_size=4)
durations = st.sampled_from([1, 1_000, 5_000, 60_000])
optional_durations = st.none() | durations


@st.composite
def specs(draw: st.DrawFn) -> bytes:
    """Generate mostly plain tasks from a small set of values, so that IDs, keys and queues collide."""
    fields: dict[str, Any] = {
        "id": draw(ids),
        "type": draw(st.sampled_from(TYPES)),
        "payload": draw(st.sampled_from([b"", b"x"])),
        "queue": draw(st.sampled_from(QUEUES)),
        "priority": draw(st.sampled_from([150, 150, 0, 99, 100, 200, 255])),
    }
    if draw(st.booleans()):
        unique = st.none() | st.tuples(st.sampled_from(["u", "v"]), st.sampled_from([0, 1]))
        attempts, base = draw(st.sampled_from([1, 2, 3])), draw(st.sampled_from([0, 1_000, 7_777]))
        jitter = draw(st.sampled_from([0, 0, 200, 1_000]))
        fields |= {
            "delay_ms": draw(st.sampled_from([0, 0, 1, 5_000])),
            "expires_in_ms": draw(optional_durations),
            "timeout_ms": draw(optional_durations),
            "deadline_ms": draw(optional_durations),
            "retry": task_spec.Retry(attempts, base, draw(st.sampled_from([1_000, 1_500, 3_000])), 20_000, jitter),
            "unique": draw(unique),
            "idempotency_key": draw(st.none() | st.sampled_from(["k", "l"])),
            "result_ttl_ms": draw(st.sampled_from([86_400_000, 5_000, 2 * 86_400_000])),
            "undo_after_ms": draw(st.sampled_from([None, 0, 5_000])),
        }
        if fields["unique"] is not None:
            fields["unique_ms"] = draw(st.sampled_from([None, None, 1_000, 60_000]))
        if not fields["delay_ms"] and draw(st.booleans()):
            fields["not_before_ms"] = START_MS + draw(st.sampled_from([0, 5_000, 60_000]))
    if draw(st.integers(0, 2)) == 0:
        edges = draw(st.lists(st.tuples(ids, st.sampled_from([0, 0, 1, 2])), min_size=1, max_size=3, unique=True))
        fields["depends_on"] = tuple(sorted(edges))
    if draw(st.integers(0, 2)) == 0:
        fields |= {
            "order_key": draw(st.none() | st.sampled_from(["o", "p"])),
            "concurrency_key": draw(st.none() | st.tuples(st.sampled_from(["s", "t"]), st.sampled_from([0, 0, 1, 2]))),
            "rate_key": draw(
                st.none() | st.tuples(st.sampled_from(["r", "s"]), st.sampled_from(["", "", "1/s", "1/7ms"]))
            ),
            "fair_key": draw(st.none() | st.sampled_from(["f", "g"])),
        }
    if not fields.keys() & {"delay_ms", "depends_on"} and draw(st.integers(0, 3)) == 0:
        fields["debounce"] = (draw(st.sampled_from(["d", "e"])), draw(durations), draw(st.sampled_from([0, 7_000])))
    if draw(st.integers(0, 19)) == 0:
        fields["priority"] = 256
    if draw(st.integers(0, 4)) == 0:
        return encode_with_explicit_defaults(task_spec.Spec(**fields))
    return task_spec.encode(task_spec.Spec(**fields))


def blank(raw: bytes) -> bytes:
    """Convert a task to a schedule template, removing its ID and usually its single-task options."""
    try:
        task = task_spec.parse(raw)
    except InvalidRequest:
        return task_spec.encode(task_spec.Spec(bytes(16), "echo", b""))
    template = task if task.payload else task._replace(not_before_ms=None, idempotency_key=None, depends_on=())
    return task_spec.encode(template._replace(id=bytes(16)))


def encode_with_explicit_defaults(task: task_spec.Spec) -> bytes:
    """Encode a task with an explicit result TTL and retry policy, so that queue defaults do not apply to them."""
    array = cbor2.loads(task_spec.encode(task._replace(tags=("said",))))
    array[5] |= {12: task.result_ttl_ms, 7: list(task.retry)}
    return cbor2.dumps(array)


def bodies(outcome: Outcome) -> st.SearchStrategy[Any]:
    if outcome is Outcome.COMPLETE:
        return st.sampled_from([["text/plain", b"one"], ["text/plain", b"two"]])
    if outcome is Outcome.FAIL:
        after = st.none() | st.sampled_from([0, 3_000])
        return st.tuples(
            st.sampled_from([["E", "m", "t"], ["E", "m", "t"], ["E", "n", "t"]]),
            st.sampled_from([False, False, False, True]),
            after,
            st.sampled_from([[], [], [False], [True]]),
        ).map(lambda parts: [*parts[:3], *parts[3]])
    if outcome is Outcome.SNOOZE:
        return st.sampled_from([1, 5_000])
    if outcome is Outcome.WAIT:  # Wait only for promises, because other tasks may be waiting for this one
        awaited = st.lists(st.tuples(st.sampled_from(PROMISES), st.booleans()).map(list), max_size=3)
        until = st.sampled_from([START_MS, START_MS + 60_000, START_MS + 7_200_000])
        more = st.lists(st.lists(st.sampled_from(PROMISES), max_size=2), max_size=1)
        parts = st.tuples(awaited, until, st.sampled_from([True, True, False]), more)
        return parts.map(lambda parts: [*parts[:3], *parts[3]])
    if outcome is Outcome.PAUSE:
        return st.sampled_from([[position, "charge", ["refund"], "blocked", 1, "", []] for position in (0, 0, 1)])
    if outcome is Outcome.CONTINUE:
        return st.sampled_from([["text/plain", b""], ["text/plain", b"x"], ["text/plain", b"", [0, 5_000, None]]])
    if outcome is Outcome.LIMITED:  # test_model_everything.py covers the limits themselves.
        return st.tuples(st.just([]), st.none() | bodies(Outcome.WAIT)).map(list)
    return st.none()


@st.composite
def undos(draw: st.DrawFn) -> bytes:
    """Generate a step's compensation, which is an ordinary task."""
    raw = draw(specs())
    try:
        task = task_spec.parse(raw)
    except InvalidRequest:
        return raw
    id = draw(st.sampled_from(UNDOS) | ids)
    return task_spec.encode(
        task._replace(id=id, undo_after_ms=None, debounce=None if draw(st.integers(0, 9)) else task.debounce)
    )


@st.composite
def promises(draw: st.DrawFn) -> bytes:
    fields = {
        "expires_in_ms": draw(optional_durations),
        "deadline_ms": draw(optional_durations),
        "kept_for": draw(st.none() | ids),
        "result_ttl_ms": draw(st.sampled_from([86_400_000, 5_000])),
    }
    id, queue = draw(st.sampled_from(PROMISES)), draw(st.sampled_from(["default", "default", "q2"]))
    return task_spec.encode(task_spec.Spec(id, "ask", b"", queue, promise=True, **fields))


SETTINGS = {
    "paused": st.sampled_from([True, True, False, None]),
    "max_length": st.sampled_from([0, 1, 2, 5, None, -1]),
    "timeout_ms": optional_durations,
    "expires_in_ms": optional_durations,
    "result_ttl_ms": st.none() | st.sampled_from([1_000, 2 * 86_400_000]),
    "retry": st.none() | st.sampled_from([[1, 0, 1_000, 0, 0], [2, 1_000, 1_500, 20_000, 1_000]]),
    "finished_keep_ms": st.none() | st.sampled_from([0, 5_000, 7 * 86_400_000]),
    "dead_keep_ms": st.none() | st.sampled_from([5_000]),
    "concurrency": st.sampled_from([1, 2, None, 0]),
    "key_concurrency": st.sampled_from([1, 2, None]),
    "key_rate": st.sampled_from(["1/s", "2/s burst 2", None]),
    "rate": st.sampled_from(["1/s", "3/s burst 2", "1/7ms", None]),
}


SET_AT_FIRST: list[list[list[object]]] = [
    [["finished_keep_ms", 7 * 86_400_000], ["result_ttl_ms", 1_000], ["dead_keep_ms", 5_000]],
    [["timeout_ms", 5_000], ["retry", [2, 1_000, 1_500, 20_000, 1_000]], ["finished_keep_ms", 5_000]],
    [["max_length", 2], ["expires_in_ms", 60_000], ["concurrency", 2]],
]


@st.composite
def queue_changes(draw: st.DrawFn) -> list[list[object]]:
    """Generate one or two queue settings, usually valid."""
    names = draw(st.lists(st.sampled_from(sorted(SETTINGS)), min_size=1, max_size=2, unique=True))
    changes: list[list[object]] = [[name, draw(SETTINGS[name])] for name in names]
    if ["paused", True] in changes and draw(st.booleans()):
        changes.append(["reason", "deploy"])
    return changes


filters = st.fixed_dictionaries(
    {},
    optional={
        "state": st.sampled_from(["dead", "completed", "cancelled"]),
        "queue": st.sampled_from([*QUEUES, "nowhere"]),
        "type": st.sampled_from(TYPES),
    },
)


class MachineAgainstModel(RuleBasedStateMachine):
    @initialize(is_set=st.sampled_from([False, True, True]))
    def begin(self, is_set: bool) -> None:
        self.pair = Harness()
        self.waiting: list[c.Command] = []
        self.granted: list[tuple[bytes, int, bytes]] = []
        self.task_count = self.group_count = 0
        self.seqs = dict.fromkeys(SESSIONS, 0)
        opened = [c.SessionOpen(s, "w", TYPES[: 1 + 2 * n], QUEUES[:2]) for n, s in enumerate(SESSIONS[:2])]
        plain = [task_spec.encode(task_spec.Spec(id, TYPES[n % 5], b"", QUEUES[n % 3])) for n, id in enumerate(IDS[:6])]
        self.issue(opened[0], alone=False)
        self.issue(opened[1], alone=False)
        if is_set:  # Otherwise few tasks would encounter queue settings
            for n, changes in enumerate(SET_AT_FIRST):
                self.issue(c.QueueSet((b"begin-%d" % n).ljust(16, b"\0"), QUEUES[n], "ana", changes), alone=False)
        self.issue(c.Submit(plain))

    # ---- an entry contains the buffered commands and the latest one ------------------------------

    def issue(self, command: c.Command, alone: bool = True) -> None:
        self.waiting.append(command)
        if not alone:
            return
        commands, self.waiting = self.waiting, []
        self.granted += self.pair.apply(commands).granted
        if LONG or self.pair.index % CHECKED_EVERY == 0:
            self.pair.check()

    def grant(self, back: int) -> tuple[bytes, int, bytes]:
        """Return the (ID, fencing token, session) of a current or old grant, counting back from the newest."""
        return self.granted[-1 - back % len(self.granted)]

    @rule()
    def restart(self) -> None:
        self.pair.restart()

    @rule(step=st.sampled_from([1, 999, 1_000, 5_000, 60_000, -3_000, 3_600_000]))
    def time_passes(self, step: int) -> None:
        self.pair.time_ms += step

    @rule(batch=st.lists(specs(), min_size=1, max_size=5), atomic=st.booleans(), alone=st.booleans())
    def submit(self, batch: list[bytes], atomic: bool, alone: bool) -> None:
        self.issue(c.Submit(batch, atomic), alone)

    @rule(
        session=st.sampled_from(SESSIONS),
        types=st.sampled_from([[*TYPES, *Feature], TYPES, [*TYPES[:1], *Feature], TYPES[1:4]]),
    )
    def session_open(self, session: bytes, types: list[str]) -> None:
        self.issue(c.SessionOpen(session, "w", types, QUEUES[:2]))

    @rule(session=st.sampled_from(SESSIONS), crashed=st.booleans(), alone=st.booleans())
    def session_over(self, session: bytes, crashed: bool, alone: bool) -> None:
        command = c.SessionsEnd([session]) if crashed else c.SessionClose(session)
        self.issue(command, alone)

    @rule(session=st.sampled_from(SESSIONS), alone=st.booleans())
    def session_drain(self, session: bytes, alone: bool) -> None:
        self.issue(c.SessionDrain(session), alone)

    @rule(
        session=st.sampled_from(SESSIONS[:2]),
        queues=st.sampled_from([[], ["q2"], ["q1", "default"], ["q2", "q1", "default"], ["nowhere"]]),
        max_n=st.sampled_from([1, 2, 3, 10, 0, 1_001]),
        slots=st.sampled_from([None, 0, 1, 2]),
        step=st.sampled_from([1, 1, 1, 0, -1]),
        alone=st.booleans(),
    )
    def claim(self, session: bytes, queues: list[str], max_n: int, slots: int | None, step: int, alone: bool) -> None:
        seq = max(0, self.seqs[session] + step)
        self.seqs[session] = max(seq, self.seqs[session])
        fields = (session, seq, queues, max_n)
        self.issue(c.Claim(*fields) if slots is None else c.ClaimAhead(*fields, slots), alone)

    @rule(batch=st.lists(promises(), min_size=1, max_size=2), atomic=st.booleans(), alone=st.booleans())
    def submit_promises(self, batch: list[bytes], atomic: bool, alone: bool) -> None:
        self.issue(c.Submit(batch, atomic), alone)

    @rule(
        promise=promises() | st.sampled_from(PROMISES) | ids,
        outcome=st.sampled_from([[0, ["t", b"yes"]], [0, ["t", b"yes"]], [0, ["t", b"no"]], [1, ["E", "m", "t"]]]),
        alone=st.booleans(),
    )
    def complete_promise(self, promise: bytes, outcome: list[object], alone: bool) -> None:
        self.issue(c.Settle(promise, outcome, "ana"), alone)

    @rule(
        new=ids,
        task=ids,
        back=st.none() | st.integers(0, 9),
        rows=st.sampled_from([[], [], [0], [0, 1], [1], [0, 0], [2]]),
        alone=st.booleans(),
    )
    def run_again(self, new: bytes, task: bytes, back: int | None, rows: list[int], alone: bool) -> None:
        if back is not None and self.granted:
            task = self.grant(back)[0]
        self.issue(c.RunAgain(new, task, rows), alone)

    @precondition(lambda self: self.granted)
    @rule(
        kept=st.lists(
            st.tuples(st.integers(0, 9), st.integers(0, 3), st.sampled_from([b"", b"one", b"two", None])),
            min_size=1,
            max_size=3,
        ),
        alone=st.booleans(),
    )
    def checkpoint(self, kept: list[tuple[int, int, bytes | None]], alone: bool) -> None:
        grants = [(*self.grant(back)[:2], number, data) for back, number, data in kept]
        self.issue(c.Checkpoint([list(item) for item in grants]), alone)

    @precondition(lambda self: self.granted)
    @rule(
        rows=st.lists(
            st.tuples(
                st.integers(0, 9),
                st.sampled_from([0, 0, 0, -1, 1]),
                st.sampled_from([b"", b"one"]),
                st.none() | st.none() | undos() | st.just(b""),
                st.booleans(),
            ),
            min_size=1,
            max_size=3,
        ),
        alone=st.booleans(),
    )
    def append_step(self, rows: list[tuple[int, int, bytes, bytes | None, bool]], alone: bool) -> None:
        items: list[list[object]] = []
        for back, step, row, undo, further in rows:
            id, fence = self.grant(back)[:2]
            task = self.pair.model.tasks.get(id)
            step_count = 0 if task is None else len(task.step_log)
            items.append([id, fence, max(0, step_count + step), row, undo, further])
        self.issue(c.StepsAppend(items), alone)

    @precondition(lambda self: self.granted)
    @rule(
        reports=st.lists(
            st.tuples(st.integers(0, 9), st.sampled_from(OUTCOMES).flatmap(lambda o: st.tuples(st.just(o), bodies(o)))),
            min_size=1,
            max_size=3,
        ),
        draw=st.integers(0, 2**32 - 1),
        alone=st.booleans(),
    )
    def report(self, reports: list[Any], draw: int, alone: bool) -> None:
        items: list[list[object]] = []
        for back, (outcome, body) in reports:
            id, fence, session = self.grant(back)
            items.append([id, fence, int(outcome), body])
        self.issue(c.Report(session, items, draw), alone)

    @rule(
        name=st.sampled_from(CRONS),
        operation=st.sampled_from([*OPERATIONS, None, None]),
        how=st.sampled_from(["set", "set", "set", "remove", "pause", "resume", "run"]),
        overlap=st.sampled_from(["skip", "queue", "cancel", "allow", "maybe"]),
        task=specs(),
        alone=st.booleans(),
    )
    def cron_change(self, name: str, operation: bytes | None, how: str, overlap: str, task: bytes, alone: bool) -> None:
        operation = operation or b"cron".ljust(12, b"\0") + self.pair.index.to_bytes(4, "big")
        if how == "set":
            plan: dict[str, Any] = {"expression": "@daily", "task": blank(task), "overlap": overlap}
            self.issue(c.CronSet(operation, name, plan, "ana"), alone)
        elif how == "remove":
            self.issue(c.CronRemove(operation, name), alone)
        elif how == "run":
            self.issue(c.CronRun(operation, name), alone)
        else:
            self.issue(c.CronPause(operation, name, "ben", how == "pause"), alone)

    @precondition(lambda self: self.pair.model.crons.crons)
    @rule(data=st.data(), id=ids, step=st.sampled_from([1, 1_000, 60_000, None, 0]), old=st.booleans())
    def cron_ticks(self, data: st.DataObject, id: bytes, step: int | None, old: bool) -> None:
        """Propose a tick as a current or lagging leader would."""
        name = data.draw(st.sampled_from(sorted(self.pair.model.crons.crons)), label="schedule")
        cron = self.pair.model.crons.crons[name]
        revision, time = cron["revision"] - (old and step == 1), cron["next"] or 0
        next_ = None if step is None else max(time, self.pair.time_ms) + step
        if cron["aimed"]:
            self.pair.time_ms = max(self.pair.time_ms, time)
            self.issue(c.CronTick(name, revision, time, next_, id))
        else:
            self.issue(c.CronMove(name, revision, time, next_, 0))

    @rule(
        session=st.sampled_from(SESSIONS),
        schedules=st.lists(st.tuples(st.sampled_from(CRONS), st.sampled_from(["@daily", "@hourly"])), max_size=3),
        alone=st.booleans(),
    )
    def crons_declare(self, session: bytes, schedules: list[tuple[str, str]], alone: bool) -> None:
        task = task_spec.encode(task_spec.Spec(bytes(16), "echo", b""))
        declared: list[list[object]] = [[name, {"expression": when, "task": task}] for name, when in schedules]
        self.issue(c.CronsDeclare(session, declared), alone)

    @rule(retried=st.booleans(), wait=st.booleans())
    def claim_with_all_sessions(self, retried: bool, wait: bool) -> None:
        """Run every runnable task, to reach rare cases such as a third crash or a stale fencing token."""
        self.pair.time_ms += 10_000 if wait else 0
        self.issue(c.Advance(int(Timer.DUE), 500, 0), alone=False)
        if retried:
            operation = b"all".ljust(12, b"\0") + self.pair.index.to_bytes(4, "big")
            self.issue(c.Retry(operation, IDS), alone=False)
        for session in SESSIONS[:2]:
            self.issue(c.SessionOpen(session, "w", TYPES, QUEUES), alone=False)
            self.seqs[session] += 1
            self.issue(c.Claim(session, self.seqs[session], QUEUES, 4), alone=False)
        self.issue(c.SessionClose(SESSIONS[2]))

    def running(self) -> list[tuple[bytes, Any]]:
        return sorted((id, task) for id, task in self.pair.model.tasks.items() if task.state is State.RUNNING)

    @precondition(lambda self: self.running())
    @rule(data=st.data(), old=st.booleans(), alone=st.booleans())
    def lease_expires(self, data: st.DataObject, old: bool, alone: bool) -> None:
        """Expire a running task's lease, using its current or an old fencing token."""
        id, task = data.draw(st.sampled_from(self.running()), label="running")
        self.issue(c.LeasesExpire([[id, self.old_fence(id) if old else task.fence]]), alone)

    @precondition(lambda self: self.running())
    @rule(data=st.data(), outcome=st.sampled_from(OUTCOMES))
    def report_late(self, data: st.DataObject, outcome: Outcome) -> None:
        """Report from a worker that lost a task while another worker is running it."""
        id, task = data.draw(st.sampled_from(self.running()), label="running")
        body = data.draw(bodies(outcome), label="body")
        self.issue(c.Report(task.session, [[id, self.old_fence(id), int(outcome), body]], 0))

    def old_fence(self, id: bytes) -> int:
        fences = [fence for granted, fence, _ in self.granted if granted == id]
        return fences[-2] if len(fences) > 1 else fences[-1] - 1

    @precondition(lambda self: self.running())
    @rule(draw=st.integers(0, 2**32 - 1), outcome=st.sampled_from(OUTCOMES), data=st.data())
    def report_running(self, draw: int, outcome: Outcome, data: st.DataObject) -> None:
        id, task = data.draw(st.sampled_from(self.running()), label="running")
        body = data.draw(bodies(outcome), label="body")
        assert task.session is not None
        self.issue(c.Report(task.session, [[id, task.fence, int(outcome), body]], draw))

    @precondition(lambda self: self.granted)
    @rule(lost=st.lists(st.integers(0, 5), min_size=1, max_size=3), alone=st.booleans())
    def leases_expire(self, lost: list[int], alone: bool) -> None:
        self.issue(c.LeasesExpire([list(self.grant(back)[:2]) for back in lost]), alone)

    @rule(named=some_ids, grace=st.sampled_from([0, 5_000]), alone=st.booleans())
    def cancel(self, named: list[bytes], grace: int, alone: bool) -> None:
        self.issue(c.Cancel(named, grace), alone)

    @rule(kind=st.sampled_from(Timer), limit=st.sampled_from([1, 2, 500]), draw=st.integers(0, 9))
    def advance(self, kind: Timer, limit: int, draw: int) -> None:
        self.issue(c.Advance(int(kind), limit, draw))

    @rule(step=st.sampled_from([0, 5_000, 86_400_000]), draw=st.integers(0, 9))
    def all_timers(self, step: int, draw: int) -> None:
        self.pair.time_ms += step
        for kind in Timer:
            self.issue(c.Advance(int(kind), 500, draw))

    @rule(
        operation=st.sampled_from(OPERATIONS),
        named=some_ids,
        delay=st.sampled_from([0, 0, 5_000]),
        kind=st.sampled_from([c.Purge, c.Retry, c.Retry, c.RetryAlone, c.RetryOutOfOrder]),
        alone=st.booleans(),
    )
    def retry_or_purge(self, operation: bytes, named: list[bytes], delay: int, kind: Any, alone: bool) -> None:
        command = kind(operation, named) if kind is c.Purge else kind(operation, named, delay)
        self.issue(command, alone)

    @rule(
        purge=st.booleans(),
        found=filters,
        limit=st.none() | st.just(1),
        operation=st.sampled_from(OPERATIONS),
        delay=st.sampled_from([0, 0, 5_000]),
    )
    def job_start(self, purge: bool, found: dict[str, str], limit: int | None, operation: bytes, delay: int) -> None:
        self.issue(c.JobStart(operation, int(purge), job_filter(found), limit, 0 if purge else delay))
        self.pair.time_ms += 1  # A job may or may not include a task that finishes in the same millisecond

    @rule(
        verb=st.sampled_from([0, 1, 2, 2]),
        found=filters,
        limit=st.none() | st.just(1),
        operation=st.sampled_from(OPERATIONS),
        delay=st.sampled_from([0, 5_000]),
        ago=st.sampled_from([None, None, 1_000]),
    )
    def job_begin(
        self, verb: int, found: dict[str, str], limit: int | None, operation: bytes, delay: int, ago: int | None
    ) -> None:
        if verb == 2 and "state" in found:
            found = {**found, "state": "pending"}
        as_of_ms = None if ago is None else self.pair.time_ms - ago
        self.issue(c.JobBegin(operation, verb, job_filter(found), limit, delay, as_of_ms, "ana"))
        self.pair.time_ms += 1

    @rule(operation=st.sampled_from(OPERATIONS))
    def job_stop(self, operation: bytes) -> None:
        self.issue(c.JobStop(operation, "ben"))

    @rule(operation=st.sampled_from(OPERATIONS), limit=st.sampled_from([1, 2, 500]))
    def job_step(self, operation: bytes, limit: int) -> None:
        self.issue(c.JobStep(operation, limit))

    @rule(
        queue=st.sampled_from(QUEUES),
        changes=queue_changes(),
        by=st.sampled_from(["ana", "ben"]),
        operation=st.none() | st.sampled_from(OPERATIONS),
        alone=st.booleans(),
    )
    def queue_set(self, queue: str, changes: list[list[object]], by: str, operation: bytes | None, alone: bool) -> None:
        own = b"queue".ljust(8, b"\0") + (1_000 * self.pair.index + len(self.waiting)).to_bytes(8, "big")
        change = c.QueueSet(operation or own, queue, by, changes)
        self.issue(change if alone else c.Audited(by, "here", to_array(change)), alone)

    @rule(queue=st.sampled_from(QUEUES), alone=st.booleans())
    def queue_opens(self, queue: str, alone: bool) -> None:
        """Reopen a queue, so that the run does not end with every queue paused or full."""
        own = b"opens".ljust(8, b"\0") + (1_000 * self.pair.index + len(self.waiting)).to_bytes(8, "big")
        self.issue(c.QueueSet(own, queue, "ana", [["paused", False], ["max_length", None], ["rate", None]]), alone)

    @rule(
        what=st.sampled_from(c.KeyValueAction),
        key=st.sampled_from(["a", "b"]),
        body=st.sampled_from(["x", "y", "z"]),
        ttl=st.sampled_from([0, 1_000, 60_000]),
        rank=st.sampled_from([None, 0, 1, 2]),
        alone=st.booleans(),
    )
    def key_values_update(
        self, what: c.KeyValueAction, key: str, body: str, ttl: int, rank: int | None, alone: bool
    ) -> None:
        value = {c.KeyValueAction.SET: body.encode(), c.KeyValueAction.COUNT: body}.get(what)
        ranked = [rank] if what is c.KeyValueAction.SET and rank is not None else []
        self.issue(c.KeyValuesUpdate([[int(what), key, value, ttl, *ranked]]), alone)

    @rule(limit=st.sampled_from([1, 500]), alone=st.booleans())
    def key_values_expire(self, limit: int, alone: bool) -> None:
        self.issue(c.KeyValuesExpire(limit), alone)

    @rule(limit=st.sampled_from([1, 3, 500, 500]), times=st.sampled_from([1, 1, 4]))
    def names_forget(self, limit: int, times: int) -> None:
        for _ in range(times):
            # It must end its entry, because its effect on a queue is only visible afterwards
            self.issue(c.NamesForget(limit))

    @rule(
        key=st.sampled_from(KEYS),
        name=st.sampled_from(["ana", "ben"]),
        secret=st.sampled_from([1, 1, 2]),
        can=st.sampled_from([["submit"], ["submit"], ["work", "read"], ["admin"], [], ["fly"]]),
        queues=st.sampled_from([[], [], ["q*"], ["*q"]]),
        expires=optional_durations,
        alone=st.booleans(),
    )
    def key_create(
        self, key: str, name: str, secret: int, can: list[str], queues: list[str], expires: int | None, alone: bool
    ) -> None:
        command = c.KeyCreate(key, name, ["sha256", bytes(31) + bytes((secret,))], can, queues, expires, None, "eve")
        self.issue(command if alone else c.Audited("eve", "here", to_array(command)), alone)

    @rule(key=st.sampled_from([*KEYS, "ana", "ben"]), secret=st.sampled_from([1, 2]), keep=st.sampled_from([0, 5_000]))
    def key_rotate(self, key: str, secret: int, keep: int) -> None:
        self.issue(c.KeyRotate(key, ["sha256", bytes(31) + bytes((secret,))], keep))

    @rule(key=st.sampled_from([*KEYS, "ana", "ben"]), alone=st.booleans())
    def key_revoke(self, key: str, alone: bool) -> None:
        self.issue(c.KeyRevoke(key) if alone else c.Audited("eve", "here", to_array(c.KeyRevoke(key))), alone)

    @rule(session=st.sampled_from(SESSIONS), key=st.sampled_from(KEYS))
    def key_session_open(self, session: bytes, key: str) -> None:
        self.issue(c.KeySessionOpen(session, "w", TYPES, QUEUES, key))

    @rule(data=st.data(), size=st.integers(1, 4), alone=st.booleans())
    def submit_graph(self, data: st.DataObject, size: int, alone: bool) -> None:
        """Submit new tasks that depend on existing tasks and on each other."""
        self.task_count += size
        new = [b"n%d" % n for n in range(self.task_count - size, self.task_count)]
        candidates = sorted([*self.pair.model.tasks, *[name.ljust(16, b"\0") for name in new]])
        edges = st.tuples(st.sampled_from(candidates), st.sampled_from([0, 0, 0, 1, 2]))
        batch = [
            task_spec.Spec(
                id=name.ljust(16, b"\0"),
                type=TYPES[0],
                payload=b"",
                delay_ms=data.draw(st.sampled_from([0, 0, 1_000])),
                expires_in_ms=data.draw(optional_durations),
                unique=data.draw(st.sampled_from([None, None, ("u", 1)])),
                idempotency_key=data.draw(st.sampled_from([None, None, "m", "n"])),
                depends_on=tuple(sorted(data.draw(st.lists(edges, min_size=1, max_size=3, unique=True)))),
            )
            for name in new
        ]
        batch = [
            task._replace(inputs=tuple((id, "x") for id, _ in task.depends_on[: data.draw(st.integers(0, 2))]))
            for task in batch
        ]
        self.issue(c.Submit([task_spec.encode(task) for task in batch]), alone)

    @rule(data=st.data(), size=st.integers(0, 4), alone=st.booleans())
    def submit_groups(self, data: st.DataObject, size: int, alone: bool) -> None:
        """Submit interdependent tasks and groups, nested in new or existing groups. Occasionally resend old ones."""
        self.task_count += size
        model, draw = self.pair.model, data.draw
        new = [(b"n%d" % n).ljust(16, b"\0") for n in range(self.task_count - size, self.task_count)]
        again = sorted(model.tasks) if draw(st.integers(0, 3)) == 0 else []
        older = sorted(model.groups.groups)
        self.group_count += 1
        fresh = [(b"g%d.%d" % (self.group_count, n)).ljust(16, b"\0") for n in range(draw(st.integers(0, 2)))]
        groups = [*fresh, *draw(st.lists(st.sampled_from(older), max_size=2, unique=True) if older else st.just([]))]
        rows: list[list[Any]] = []
        for id in groups:
            name = (
                draw(st.sampled_from(["a", "a", None]))
                if id in older
                else draw(st.sampled_from(["a", "a", "a", "b", None]))
            )
            rows.append([id, name, draw(st.sampled_from([None, None, 5_000])), [], []])
        candidates = sorted([*model.tasks, *older, *new, *fresh])
        edges = st.tuples(st.sampled_from(candidates), st.sampled_from([0, 0, 0, 1, 2])) if candidates else st.nothing()
        ids = [*new, *(draw(st.lists(st.sampled_from(again), max_size=2, unique=True)) if again else [])]
        batch = [
            model.tasks[id].spec
            if id in model.tasks
            else task_spec.Spec(
                id=id,
                type=TYPES[0],
                payload=b"",
                queue=draw(st.sampled_from(QUEUES[:2])),
                unique=draw(st.sampled_from([None, None, None, ("u", 1)])),
                idempotency_key=draw(st.sampled_from([None, None, "m", "n"])),
                retry=task_spec.Retry(1),
                depends_on=tuple(sorted(draw(st.lists(edges, max_size=2, unique=True)))),
            )
            for id in ids
        ]
        for id in [*ids, *fresh]:
            if rows and draw(st.integers(0, 4)):
                home = draw(st.sampled_from(rows))
                if home[0] != id or draw(st.integers(0, 9)) == 0:
                    home[draw(st.sampled_from([3, 3, 3, 4]))].append(id)
        running = [[id, task.fence] for id, task in self.running()]
        by = draw(st.none() | st.sampled_from(running)) if running else None
        self.issue(c.SubmitGroups([task_spec.encode(task) for task in batch], rows, by), alone)

    @precondition(lambda self: self.pair.model.groups.groups)
    @rule(
        data=st.data(), kind=st.sampled_from([c.Cancel, c.Retry, c.Retry, c.RetryAlone, c.Purge]), alone=st.booleans()
    )
    def act_on_groups(self, data: st.DataObject, kind: Any, alone: bool) -> None:
        groups = sorted(self.pair.model.groups.groups)
        members = sorted({member.id for group in self.pair.model.groups.groups.values() for member in group.rows})
        some = st.lists(st.sampled_from(groups + members), min_size=1, max_size=2, unique=True)
        named = data.draw(some, label="groups and members")
        own = b"groups".ljust(8, b"\0") + (1_000 * self.pair.index + len(self.waiting)).to_bytes(8, "big")
        self.issue(c.Cancel(named, 0) if kind is c.Cancel else kind(own, named), alone)

    @precondition(lambda self: any(task.has_children for task in self.pair.model.tasks.values()))
    @rule(data=st.data(), kind=st.sampled_from([c.Cancel, c.Cancel, c.Retry, c.Retry, c.RetryAlone, c.Purge]))
    def act_on_parents(self, data: st.DataObject, kind: Any) -> None:
        parents = sorted(id for id, task in self.pair.model.tasks.items() if task.has_children)
        named = data.draw(st.lists(st.sampled_from(parents), min_size=1, max_size=3, unique=True), label="parents")
        own = b"parents".ljust(8, b"\0") + (1_000 * self.pair.index + len(self.waiting)).to_bytes(8, "big")
        self.issue(c.Cancel(named, 0) if kind is c.Cancel else kind(own, named))

    @rule()
    def dependents_step(self) -> None:
        self.issue(c.DependentsStep())

    # ---- final check: replay produces identical bytes --------------------------------------------

    def teardown(self) -> None:
        if not hasattr(self, "pair"):
            return
        if self.waiting:
            self.issue(self.waiting.pop())
        self.pair.check()
        digest = self.pair.digest()
        assert self._rolled_back() == digest, "rollback and replay led elsewhere"
        if LONG or self.pair.index % 4 == 0:
            assert self._on_lmdb() == digest, "LMDB led elsewhere"

    def _rolled_back(self) -> bytes:
        """Checkpoint after a third of the log, lose power after two thirds, and replay from the surviving state."""
        entries = self.pair.entries
        third = len(entries) // 3
        store = MemoryStore()
        machine = StateMachine(store.txn)
        for index, raw in entries[:third]:
            machine.apply(index, raw)
        store.checkpoint(third)
        for index, raw in entries[third : 2 * third]:
            machine.apply(index, raw)
        store.rollback()
        machine = StateMachine(store.txn)
        for index, raw in entries[third:]:
            machine.apply(index, raw)
        return state_digest(store.txn)

    def _on_lmdb(self) -> bytes:
        with tempfile.TemporaryDirectory() as folder:
            store = open_lmdb(Path(folder))
            store.add_checksums_if_small()
            machine = StateMachine(store.txn)
            for index, raw in self.pair.entries:
                machine.apply(index, raw)
            digest = state_digest(store.txn)
            assert (repair(store.txn), state_digest(store.txn)) == (Losses(), digest), "salvage changed an intact state"
            rehearse(
                store.txn,
                lambda command, ms: machine.apply(
                    machine.index + 1, encode_entry(ms, [command], machine.format)
                ).responses[0],
            )
            store.close()
            return digest


def open_lmdb(folder: Path) -> LmdbStore:
    return LmdbStore.open(RealDisk(str(folder)), "store", VirtualClock(), map_bytes=limits.MIB * 4)


MachineAgainstModel.TestCase.settings = settings(
    max_examples=1_000 if LONG else 20,
    stateful_step_count=100 if LONG else 40,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    print_blob=True,
)
TestMachineAgainstModel = MachineAgainstModel.TestCase
