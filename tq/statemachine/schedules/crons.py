"""Schedules: tasks that are submitted by time, each time once.

Theory. The machine knows no calendar. Of each schedule it keeps the *next* time; the leader's service sees that it has
come, and proposes CRON_TICK with the time after it (``tq/broker/leader/services/tick_crons.py``). The command acts only
if revision and time are those of the state. So however many leaders propose a tick, and whatever they were told by
their clocks, one of them counts.

Rules
- Times of a schedule only rise: what has been decided for one is never decided again. Whoever changes, resumes or
  removes a schedule and makes it again goes on from the present, by log time, which never falls.
- After such a change the next time is not known (``is_aimed``): ``next_ms`` is where to look from, and the leader
  answers by CRON_MOVE.
- Pause, next time and last run belong to the schedule, not to its plan: another plan keeps them.
- A run that must not overlap with earlier ones, but wait for them, depends on them: retries count, as the task has not
  ended. Earlier ones can be many: a run by hand begins whatever else runs.

| key                      | value                                                     |
|--------------------------|-----------------------------------------------------------|
| KEYS "s", id             | CBOR, the fields of ``Cron``; the id is a hash of the name |
| KEYS "s"                 | how many there are                                        |
| TIMERS CRON, next_ms, id | unless it is paused, or over                              |

Rejected: to let nodes compute the next time when they apply (their time zones differ); a time that only rises with each
change, too (a yearly schedule could not become an hourly one).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import attrs

from tq import limits
from tq.errors import (
    Backpressure,
    InvalidRequest,
    InvalidState,
    NotFound,
    PayloadTooLarge,
    TqError,
    Unsupported,
    from_wire,
)
from tq.model import cbor
from tq.model.enums import FINAL_STATES, STATE_NAMES, Reason, State, SubmitOutcome
from tq.model.task_spec import check_name, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import (
    Cancel,
    CronMove,
    CronPause,
    CronRemove,
    CronRun,
    CronSet,
    CronTick,
    Op,
    Submit,
    Timer,
)
from tq.statemachine.schedules.schedule_spec import ScheduleSpec
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import cancel
from tq.statemachine.tasks.retry_purge import find_response, save_response
from tq.statemachine.tasks.submit import submit
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

RAN, SKIPPED, REJECTED, MOVED, STALE = "ran", "skipped", "refused", "moved", "stale"
"""What became of a tick. Skipped: the last run has not ended, or a task has its unique key."""


class Pause(NamedTuple):
    by: str
    since_ms: int
    reason: str | None


def _to_pause(fields: Iterable[Any]) -> Pause:
    return Pause(*fields)


@attrs.frozen
class Schedule:
    """``revision``: index of the entry that changed it last. ``last_ids``: the last task, behind those that had not
    ended when it came; ``last_error``: code of the error by which the last run got none."""

    name: str
    plan: ScheduleSpec
    revision: int
    next_ms: int | None
    is_next_known: bool
    by: str
    is_manual: bool
    created_ms: int
    changed_ms: int
    paused: Pause | None = attrs.field(default=None, converter=attrs.converters.optional(_to_pause))
    last_ms: int | None = None
    last_ids: list[bytes] = attrs.field(factory=list)
    last_error: str | None = None
    runs: int = 0
    skipped: int = 0
    missed: int = 0

    @property
    def id(self) -> bytes:
        return keys.cron_id(self.name)

    @property
    def last_id(self) -> bytes | None:
        return self.last_ids[-1] if self.last_ids else None

    @property
    def timer_ms(self) -> int | None:
        return None if self.paused else self.next_ms


# ---- rows ----------------------------------------------------------------------------------------------


def find(txn: ReadTxn, name: str) -> Schedule | None:
    return find_by_id(txn, keys.cron_id(name))


def find_by_id(txn: ReadTxn, id: bytes) -> Schedule | None:
    raw = txn.get(Table.KEYS, keys.cron(id))
    return None if raw is None else _unpack(raw)


def select(txn: ReadTxn, name: str | None) -> Iterable[Schedule]:
    """The one of this name, if it is there; None: all."""
    if name is None:
        return iter_all(txn)
    cron = find(txn, name)
    return [] if cron is None else [cron]


def list_due(txn: ReadTxn, now_ms: int, most: int) -> list[Schedule]:
    """Those whose time has come, or whose next one is to be found."""
    found = []
    for key, _ in txn.scan(Table.TIMERS, *keys.timers_until(Timer.CRON, now_ms), most):
        cron = find_by_id(txn, key[9:])
        assert cron is not None, f"schedule {key[9:].hex()} has a timer but is missing from the store"
        found.append(cron)
    return found


def iter_all(txn: ReadTxn) -> Iterator[Schedule]:
    for key, raw in scan(txn, Table.KEYS, keys.CRONS):
        if key != keys.CRONS:
            yield _unpack(raw)


def iter_names(txn: ReadTxn) -> Iterator[str]:
    """Of all, in no order."""
    for key, raw in scan(txn, Table.KEYS, keys.CRONS):
        if key != keys.CRONS:
            yield cbor.loads(raw)[0]


def _unpack(raw: bytes) -> Schedule:
    name, plan, *rest = cbor.loads(raw)
    return Schedule(name, ScheduleSpec(**plan), *rest)


def save(entry: ApplyContext, before: Schedule | None, cron: Schedule) -> None:
    txn = entry.txn
    if before is None:
        _add_to_count(entry, 1)
    _update_timer(entry, before, cron)
    fields = [getattr(cron, field.name) for field in attrs.fields(Schedule)]
    fields[1] = cron.plan.to_map()
    txn.put(Table.KEYS, keys.cron(cron.id), cbor.dumps(fields))


def _update_timer(entry: ApplyContext, before: Schedule | None, cron: Schedule | None) -> None:
    old, new = [
        None if one is None or one.timer_ms is None else keys.timer(Timer.CRON, one.timer_ms, one.id)
        for one in (before, cron)
    ]
    if old is not None and old != new:
        entry.txn.delete(Table.TIMERS, old)
    if new is not None and old != new:
        entry.txn.put(Table.TIMERS, new, b"")


def _add_to_count(entry: ApplyContext, change: int) -> int:
    count = keys.unpack_u64(entry.txn.get(Table.KEYS, keys.CRONS)) + change
    if change:
        entry.crons_changed = True
        entry.txn.put(Table.KEYS, keys.CRONS, keys.pack_u64(count))
    return count


# ---- changes -------------------------------------------------------------------------------------------


def upsert(entry: ApplyContext, name: str, plan: ScheduleSpec, by: str, *, is_manual: bool) -> Schedule | TqError:
    """Make it, or give it another plan. The same again changes nothing."""
    known = find(entry.txn, name)
    if known is None:
        if _add_to_count(entry, 0) >= limits.CRONS_MAX:
            return Backpressure(
                f"the cluster has reached its limit of {limits.CRONS_MAX:,} schedules. Remove unused schedules with `tq cron remove`"
            )
        now_ms = entry.time_ms
        cron = Schedule(name, plan, entry.index, now_ms, False, by, is_manual, now_ms, now_ms)
        save(entry, None, cron)
        return cron
    if (known.plan, known.is_manual) == (plan, is_manual):
        return known
    cron = attrs.evolve(_new_revision(entry, known), plan=plan, by=by, is_manual=is_manual, changed_ms=entry.time_ms)
    save(entry, known, cron)
    return cron


def _new_revision(entry: ApplyContext, cron: Schedule) -> Schedule:
    """From here on; but a time that has come, and was not decided, is not lost by a change."""
    from_ms = entry.time_ms
    if cron.next_ms is not None:
        from_ms = min(from_ms, cron.next_ms - 1 if cron.is_next_known else cron.next_ms)
    return attrs.evolve(cron, revision=entry.index, next_ms=from_ms, is_next_known=False)


def set_schedule(entry: ApplyContext, command: CronSet) -> object:
    def do() -> Schedule | TqError:
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        return upsert(
            entry, check_name("name", command.name), ScheduleSpec.from_map(command.plan), command.by, is_manual=True
        )

    return _run_once(entry, command.operation, Op.CRON_SET, do)


def remove_schedule(entry: ApplyContext, command: CronRemove) -> object:
    def do() -> TqError | None:
        cron = find(entry.txn, command.name)
        if cron is None:
            return not_found(command.name)
        _update_timer(entry, cron, None)
        _add_to_count(entry, -1)
        entry.txn.delete(Table.KEYS, keys.cron(cron.id))
        return None

    return _run_once(entry, command.operation, Op.CRON_REMOVE, do)


def pause_schedule(entry: ApplyContext, command: CronPause) -> object:
    """What would have run meanwhile has not been missed."""

    def do() -> TqError | None:
        known = find(entry.txn, command.name)
        if known is None:
            return not_found(command.name)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        if command.is_paused:
            since_ms = entry.time_ms if known.paused is None else known.paused.since_ms
            save(entry, known, attrs.evolve(known, paused=Pause(command.by, since_ms, command.reason)))
        elif known.paused is not None:
            again = attrs.evolve(known, paused=None, revision=entry.index, next_ms=entry.time_ms, is_next_known=False)
            save(entry, known, again)
        return None

    return _run_once(entry, command.operation, Op.CRON_PAUSE, do)


def _run_once(entry: ApplyContext, operation: bytes, op: Op, do: Callable[[], object]) -> object:
    """Answer True, or the error, which is not remembered."""
    known = find_response(entry, operation, op)
    if known is not None:
        return known
    try:
        answer = do()
    except (InvalidRequest, PayloadTooLarge, Unsupported) as error:  # of what was sent
        return error
    if isinstance(answer, TqError):
        return answer
    save_response(entry, operation, op, True)
    return True


def not_found(name: str) -> NotFound:
    return NotFound(f"there is no schedule {name[: limits.NAME_CHARS_MAX]!r}")


# ---- runs ----------------------------------------------------------------------------------------------


def tick(entry: ApplyContext, command: CronTick) -> str | TqError:
    known = _load_if_current(entry, command)
    if isinstance(known, str | TqError):
        return known
    cron = attrs.evolve(known, next_ms=command.next)
    behind = [] if known.plan.overlap == "allow" else _unfinished_runs(entry.txn, known)
    if behind:
        if known.plan.overlap == "skip" or any(
            _is_waiting_for_earlier_run(entry.txn, id) for id in behind
        ):  # one that waits is enough
            save(entry, known, attrs.evolve(cron, skipped=cron.skipped + 1))
            return SKIPPED
        if known.plan.overlap == "cancel":
            cancel(entry, Cancel(behind, limits.CANCEL_GRACE_MS_DEFAULT))
            behind = _unfinished_runs(entry.txn, known)
    cron, outcome, _error = _submit_run(entry, cron, command.id, command.time, behind)
    save(entry, known, cron)
    return outcome


def move_next_run(entry: ApplyContext, command: CronMove) -> str | TqError:
    """The next time is another one: it was to be found, or some were missed."""
    known = _load_if_current(entry, command)
    if isinstance(known, str | TqError):
        return known
    save(
        entry,
        known,
        attrs.evolve(known, next_ms=command.next, is_next_known=True, missed=known.missed + command.missed),
    )
    return MOVED


def run_now(entry: ApplyContext, command: CronRun) -> object:
    """By hand, now, whatever else runs. The next time stays."""

    def do() -> TqError | None:
        known = find(entry.txn, command.name)
        if known is None:
            return not_found(command.name)
        cron, outcome, error = _submit_run(entry, known, command.id, entry.time_ms, [])
        if outcome == RAN:
            save(entry, known, cron)
        return error

    return _run_once(entry, command.id, Op.CRON_RUN, do)


def _load_if_current(entry: ApplyContext, command: CronTick | CronMove) -> Schedule | str | TqError:
    """The schedule, if the command means it as it is."""
    cron = find(entry.txn, command.name)
    if cron is None or (cron.revision, cron.timer_ms) != (command.revision, command.time):
        return STALE
    is_tick = isinstance(command, CronTick)
    if is_tick and (not cron.is_next_known or command.time > entry.time_ms):
        return STALE
    if command.next is not None and command.next <= command.time:
        return InvalidRequest.of("next", command.next, f"must be later than the current run at {command.time}")
    return cron


def _submit_run(
    entry: ApplyContext, cron: Schedule, id: bytes, time_ms: int, behind: list[bytes]
) -> tuple[Schedule, str, TqError | None]:
    """Submit its task. What became of that, and why it did not."""
    last_ids = [*_unfinished_runs(entry.txn, cron), id][-limits.CRON_RUNS_SEEN_MAX :]
    item = submit(entry, Submit([cron.plan.build_task(cron.name, id, time_ms, behind)]))[0]
    outcome, _state, holder, error = item or (SubmitOutcome.CREATED, None, id, [])
    if outcome == SubmitOutcome.CREATED:
        return attrs.evolve(cron, last_ms=time_ms, last_ids=last_ids, last_error=None, runs=cron.runs + 1), RAN, None
    if outcome == SubmitOutcome.DUPLICATE:
        taken = InvalidState(
            f"schedule {cron.name!r} submitted no task because task {holder.hex()} holds the same unique key"
        )
        return attrs.evolve(cron, skipped=cron.skipped + 1), SKIPPED, taken
    refusal = from_wire(error)
    return attrs.evolve(cron, last_ms=time_ms, last_error=refusal.code), REJECTED, refusal


def _unfinished_runs(txn: ReadTxn, cron: Schedule) -> list[bytes]:
    """Its runs that have not ended."""
    return [id for id in cron.last_ids if _read_state(txn, id) not in (None, *FINAL_STATES)]


def _is_waiting_for_earlier_run(txn: ReadTxn, id: bytes) -> bool:
    """For another run. One whose function waits, or has left it to other tasks, has begun."""
    raw = txn.get(Table.TASKS, id)
    return (
        raw is not None
        and t.state_of(raw) is State.WAITING
        and t.reason_of(raw) != Reason.ASLEEP
        and inputs.read_delegate(txn, id) is None
    )


def _read_state(txn: ReadTxn, id: bytes | None) -> State | None:
    raw = None if id is None else txn.get(Table.TASKS, id)
    return None if raw is None else t.state_of(raw)


# ---- to look at ----------------------------------------------------------------------------------------


def to_view(txn: ReadTxn, cron: Schedule) -> dict[str, Any]:
    """For people and programs."""
    plan, spec = cron.plan, parse(cron.plan.task)
    last_id = None if cron.last_error else cron.last_id
    state = _read_state(txn, last_id)
    return {
        "name": cron.name,
        **{field.name: getattr(plan, field.name) for field in attrs.fields(ScheduleSpec)},
        "type": spec.type,
        "queue": spec.queue,
        "by": cron.by,
        "by_hand": cron.is_manual,
        "created_ms": cron.created_ms,
        "changed_ms": cron.changed_ms,
        "paused": None if cron.paused is None else cron.paused._asdict(),
        "next_ms": cron.next_ms if cron.is_next_known and not cron.paused else None,
        "workers": sum([cbor.loads(raw)[4] for _, raw in scan(txn, Table.KEYS, keys.declared(cron.id))]),
        "last_ms": cron.last_ms,
        "last_id": last_id,
        "last_state": None if state is None else STATE_NAMES[state],
        "last_error": cron.last_error,
        "runs": cron.runs,
        "skipped": cron.skipped,
        "missed": cron.missed,
    }
