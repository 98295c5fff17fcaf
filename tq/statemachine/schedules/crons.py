"""Schedules, which submit a task at most once for each of their run times.

The state machine has no calendar. It stores only each schedule's *next* run time. When that time has come, a service on
the leader proposes CRON_TICK together with the following time (``tq/broker/leader/services/tick_crons.py``). The
command takes effect only if its revision and time match the state. However many leaders propose a tick, and whatever
their clocks say, only one tick counts.

Invariants:

- A schedule's run times only increase, so no run time is handled twice. A schedule that is changed, resumed, or removed
  and recreated continues from the current log time, which never decreases.
- After such a change the next run time is unknown (``is_next_known`` is false). ``next_ms`` is then the time from which
  to search, and the leader supplies the result with CRON_MOVE.
- The pause, the next run time and the last run belong to the schedule, so they survive a new definition.
- A retired schedule (``pools.py``) does not run. Declaring, setting or resuming it ends that, like the end of a pause.
- The default retries of a run do not block the next one (``next_run.py``). Neither does a run of an earlier
  definition that no worker can run (``stranded_runs.py``).
- A run that must wait for earlier runs depends on them. That includes their retries, because a task that will be
  retried has not finished. There can be several earlier runs, because a manual run starts regardless of the others.

| Key                        | Value                                                                |
|----------------------------|----------------------------------------------------------------------|
| KEYS "s", ID               | CBOR array of the ``Schedule`` fields. The ID is a hash of the name  |
| KEYS "s"                   | the number of schedules                                              |
| KEYS "tr", ID              | CBOR list of the runs that were unfinished when it was removed       |
| TIMERS CRON, next_ms, ID   | empty. Absent if the schedule is not active or has no further run    |

Rejected alternatives: computing the next run time while applying the entry, because nodes' time zone data can differ;
and a next run time that cannot decrease even when the definition changes, because a yearly schedule could then not
become hourly.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from typing import Any, Final, NamedTuple

import attrs

from tq import limits
from tq.auth.permissions import QueueScope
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
from tq.model.declared_options import pin_queue
from tq.model.enums import FINAL_STATES, STATE_NAMES, SUSPENDED_REASONS, Reason, State, SubmitOutcome
from tq.model.task_spec import check_name, parse
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history, overrun_record
from tq.statemachine.attempts.default_policy import encode_in_format, has_default_policy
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
from tq.statemachine.durable import step_log
from tq.statemachine.log_formats import NEXT_RUN_FORMAT, REMOVED_RUNS_FORMAT, STRANDED_RUNS_FORMAT
from tq.statemachine.schedules.schedule_spec import ScheduleSpec
from tq.statemachine.schedules.stranded_runs import end_stranded
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import cancel
from tq.statemachine.tasks.retry_purge import find_response, save_response
from tq.statemachine.tasks.submit import submit
from tq.statemachine.tasks.transitions import must_load, to_final
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

RAN, SKIPPED, REJECTED, MOVED, STALE = "ran", "skipped", "refused", "moved", "stale"
"""The outcomes of CRON_TICK and CRON_MOVE. A run is skipped if an earlier one is unfinished, or if a task holds its
unique key."""
_SWEPT_ROWS: Final = 4


class Pause(NamedTuple):
    """Who paused a schedule, at which log time, and why."""

    by: str
    since_ms: int
    reason: str | None


def _to_pause(fields: Iterable[Any]) -> Pause:
    return Pause(*fields)


class Cover(NamedTuple):
    """The period in which a rival (``pools.py``) may have done a retired schedule's work, and when that was noted."""

    rival: str
    first_ms: int
    last_ms: int
    noted_ms: int


def _to_cover(fields: Iterable[Any]) -> Cover:
    return Cover(*fields)


@attrs.frozen
class Schedule:
    """A stored schedule.

    Attributes:
        revision: The index of the entry that last invalidated ``next_ms``.
        is_manual: Whether a user set the schedule, as opposed to an app declaring it.
        last_ids: The ID of the latest task, preceded by those that were unfinished when it was submitted.
        last_error: The error code if the latest run's task was rejected.
        retired_ms: When a deploy removed the schedule from the code. It is stored only if it or ``cover`` is set.
        cover: The latest period whose runs the leader counts as missed. It is stored only if it is set.
    """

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
    retired_ms: int | None = None
    cover: Cover | None = attrs.field(default=None, converter=attrs.converters.optional(_to_cover))

    @property
    def id(self) -> bytes:
        """The ID under which the schedule is stored, which is derived from its name."""
        return keys.cron_id(self.name)

    @property
    def last_id(self) -> bytes | None:
        return self.last_ids[-1] if self.last_ids else None

    @property
    def is_active(self) -> bool:
        """Whether the schedule is neither paused nor retired."""
        return self.paused is None and self.retired_ms is None

    @property
    def timer_ms(self) -> int | None:
        """The time of the schedule's timer, or None if it is not active or has no further run."""
        return self.next_ms if self.is_active else None


# ---- Stored rows ----


def find(txn: ReadTxn, name: str) -> Schedule | None:
    return find_by_id(txn, keys.cron_id(name))


def find_by_id(txn: ReadTxn, id: bytes) -> Schedule | None:
    raw = txn.get(Table.KEYS, keys.cron(id))
    return None if raw is None else _unpack(raw)


def select(txn: ReadTxn, name: str | None) -> Iterable[Schedule]:
    """Return the schedule with this name if it exists, or all schedules if ``name`` is None."""
    if name is None:
        return iter_all(txn)
    schedule = find(txn, name)
    return [] if schedule is None else [schedule]


def list_due(txn: ReadTxn, now_ms: int, max_count: int) -> list[Schedule]:
    """Return up to ``max_count`` schedules that are due, or whose next run time must be computed."""
    schedules = []
    for key, _ in txn.scan(Table.TIMERS, *keys.timers_until(Timer.CRON, now_ms), max_count):
        id = key[keys.TIMER_ID]
        schedule = find_by_id(txn, id)
        if schedule is None:
            raise AssertionError(f"schedule {id.hex()} has a timer but is missing from the store")
        schedules.append(schedule)
    return schedules


def iter_all(txn: ReadTxn) -> Iterator[Schedule]:
    for key, raw in scan(txn, Table.KEYS, keys.CRONS):
        if key != keys.CRONS:  # The bare prefix holds the number of schedules.
            yield _unpack(raw)


def list_after(txn: ReadTxn, id: bytes, max_count: int) -> list[Schedule]:
    """Return up to ``max_count`` schedules whose IDs follow ``id``, which is empty for the first page."""
    rows = txn.scan(Table.KEYS, keys.cron(id) + b"\0", keys.prefix_end(keys.CRONS), max_count)
    return [_unpack(raw) for _key, raw in rows]


def iter_names(txn: ReadTxn) -> Iterator[str]:
    """Iterate over the names of all schedules, in arbitrary order."""
    for key, raw in scan(txn, Table.KEYS, keys.CRONS):
        if key != keys.CRONS:  # The bare prefix holds the number of schedules.
            yield cbor.loads(raw)[0]


def _unpack(raw: bytes) -> Schedule:
    name, plan, *rest = cbor.loads(raw)
    return Schedule(name, ScheduleSpec(**plan), *rest)


def save(ctx: ApplyContext, previous: Schedule | None, schedule: Schedule) -> None:
    """Store a schedule and update its timer. ``previous`` is its stored version, or None if it is new."""
    txn = ctx.txn
    if previous is None:
        _add_to_count(ctx, 1)
    _update_timer(ctx, previous, schedule)
    fields = [getattr(schedule, field.name) for field in attrs.fields(Schedule)]
    fields[1] = schedule.plan.to_map()  # The second field, `plan`, is stored as a map.
    while fields[-1] is None:  # Older formats lack the optional fields at the end.
        fields.pop()
    txn.put(Table.KEYS, keys.cron(schedule.id), cbor.dumps(fields))


def _update_timer(ctx: ApplyContext, previous: Schedule | None, schedule: Schedule | None) -> None:
    old_key, new_key = [
        None if version is None or version.timer_ms is None else keys.timer(Timer.CRON, version.timer_ms, version.id)
        for version in (previous, schedule)
    ]
    if old_key is not None and old_key != new_key:
        ctx.txn.delete(Table.TIMERS, old_key)
    if new_key is not None and old_key != new_key:
        ctx.txn.put(Table.TIMERS, new_key, b"")


def _add_to_count(ctx: ApplyContext, delta: int) -> int:
    """Change the stored number of schedules, and return the new number."""
    count = keys.unpack_u64(ctx.txn.get(Table.KEYS, keys.CRONS)) + delta
    if delta:
        ctx.cron_changes += 1
        ctx.txn.put(Table.KEYS, keys.CRONS, keys.pack_u64(count))
    return count


# ---- Changes ----


def upsert(ctx: ApplyContext, name: str, plan: ScheduleSpec, by: str, *, is_manual: bool) -> Schedule | TqError:
    """Create a schedule or replace its definition (``plan``). Repeating the current definition changes nothing.

    ``by`` names the user or worker that makes the change. ``is_manual`` is true if a user sets the schedule, and false
    if a worker declares it from its app's code.
    """
    existing = find(ctx.txn, name)
    if existing is None:
        # Adding 0 only reads the number of schedules.
        schedule_count = _add_to_count(ctx, 0)
        if schedule_count >= limits.CRONS_MAX:
            return Backpressure(
                f"the cluster has reached its limit of {limits.CRONS_MAX:,} schedules. "
                "Remove unused schedules with `tq cron remove`"
            )
        now_ms = ctx.time_ms
        # The next run time is not known yet. The leader will search for it, starting from ``next_ms``.
        schedule = Schedule(
            name,
            plan,
            revision=ctx.index,
            next_ms=now_ms,
            is_next_known=False,
            by=by,
            is_manual=is_manual,
            created_ms=now_ms,
            changed_ms=now_ms,
            last_ids=_take_removed_runs(ctx, name),
        )
        save(ctx, None, schedule)
        return schedule
    if (existing.plan, existing.is_manual, existing.retired_ms) == (plan, is_manual, None):
        return existing
    revised = _new_revision(ctx, existing) if existing.retired_ms is None else _from_now(ctx, existing)
    schedule = attrs.evolve(revised, plan=plan, by=by, is_manual=is_manual, changed_ms=ctx.time_ms)
    save(ctx, existing, schedule)
    return schedule


def retire(ctx: ApplyContext, schedule: Schedule) -> None:
    """Stop a schedule whose code is gone, and have the leader log that."""
    save(ctx, schedule, attrs.evolve(schedule, retired_ms=ctx.time_ms))
    ctx.dropped_work.retired_schedules.append(schedule.name)


def _from_now(ctx: ApplyContext, schedule: Schedule) -> Schedule:
    """Return a copy of the schedule that is not retired, and whose next run is the first one after now.

    Commands that the leader has already proposed for this schedule carry the old revision, so they will be ignored.
    """
    return attrs.evolve(schedule, retired_ms=None, revision=ctx.index, next_ms=ctx.time_ms, is_next_known=False)


def _new_revision(ctx: ApplyContext, schedule: Schedule) -> Schedule:
    """Return a copy of the schedule whose next run time is marked as unknown, so that the leader recomputes it.

    The leader normally searches from the current time. If a run is overdue, the search starts just before that run, so
    that it is not lost.
    """
    from_ms = ctx.time_ms
    if schedule.next_ms is not None:
        # The search finds only later times, so start 1 ms before a known run. Otherwise `next_ms` is already the start
        # of a pending search.
        from_ms = min(from_ms, schedule.next_ms - 1 if schedule.is_next_known else schedule.next_ms)
    return attrs.evolve(schedule, revision=ctx.index, next_ms=from_ms, is_next_known=False)


def set_schedule(ctx: ApplyContext, command: CronSet) -> object:
    """Create or replace a schedule at a user's request. Repeating the operation ID changes nothing."""

    def apply_change() -> Schedule | TqError:
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        return upsert(
            ctx,
            check_name("name", command.name),
            ScheduleSpec.from_map(command.plan, ctx.spec_format),
            command.by,
            is_manual=True,
        )

    return _run_once(ctx, command.operation, Op.CRON_SET, apply_change)


def remove_schedule(ctx: ApplyContext, command: CronRemove) -> object:
    """Delete a schedule and its timer. The result is True or an error. Repeating the operation ID changes nothing."""

    def apply_change() -> TqError | None:
        schedule = find(ctx.txn, command.name)
        if schedule is None:
            return not_found(command.name)
        _update_timer(ctx, schedule, None)
        _add_to_count(ctx, -1)
        ctx.txn.delete(Table.KEYS, keys.cron(schedule.id))
        _keep_removed_runs(ctx, schedule)
        return None

    return _run_once(ctx, command.operation, Op.CRON_REMOVE, apply_change)


def _keep_removed_runs(ctx: ApplyContext, schedule: Schedule) -> None:
    """Store a removed schedule's unfinished runs, so that a new schedule with its name does not overlap them.

    Each new row also deletes a few whose runs have finished, so most of the stored rows are still needed.
    """
    txn, key, prefix = ctx.txn, keys.removed_runs(schedule.id), keys.removed_runs()
    runs = _unfinished_runs(txn, schedule.last_ids) if ctx.state_format >= REMOVED_RUNS_FORMAT else []
    if not runs:
        return
    rows = txn.scan(Table.KEYS, key, keys.prefix_end(prefix), _SWEPT_ROWS)
    for other_key, raw in rows + txn.scan(Table.KEYS, prefix, key, _SWEPT_ROWS - len(rows)):
        if not _unfinished_runs(txn, cbor.loads(raw)):
            txn.delete(Table.KEYS, other_key)
    txn.put(Table.KEYS, key, cbor.dumps(runs))


def _take_removed_runs(ctx: ApplyContext, name: str) -> list[bytes]:
    key = keys.removed_runs(keys.cron_id(name))
    raw = ctx.txn.get(Table.KEYS, key)
    ctx.txn.delete(Table.KEYS, key)
    return [] if raw is None else list(cbor.loads(raw))


def pause_schedule(ctx: ApplyContext, command: CronPause) -> object:
    """Pause or resume a schedule. Runs that fall within the pause are skipped, and are not counted as missed."""

    def apply_change() -> TqError | None:
        existing = find(ctx.txn, command.name)
        if existing is None:
            return not_found(command.name)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        if command.is_paused:
            since_ms = ctx.time_ms if existing.paused is None else existing.paused.since_ms
            save(ctx, existing, attrs.evolve(existing, paused=Pause(command.by, since_ms, command.reason)))
        elif not existing.is_active:
            save(ctx, existing, attrs.evolve(_from_now(ctx, existing), paused=None))
        return None

    return _run_once(ctx, command.operation, Op.CRON_PAUSE, apply_change)


def _run_once(ctx: ApplyContext, operation: bytes, op: Op, apply_change: Callable[[], object]) -> object:
    """Call ``apply_change``, unless the same request was applied before. Return True or an error.

    ``operation`` is the ID that the client gave its request, and ``op`` is the type of the command. A success is saved
    under that ID, so a resent request changes nothing. An error is not saved, so the request can be tried again.
    """
    saved_response = find_response(ctx, operation, op)
    if saved_response is not None:
        return saved_response
    try:
        response = apply_change()
    except (InvalidRequest, PayloadTooLarge, Unsupported) as error:  # These come from validating the request.
        return error
    if isinstance(response, TqError):
        return response
    save_response(ctx, operation, op, True)
    return True


def has_any(txn: ReadTxn) -> bool:
    return keys.unpack_u64(txn.get(Table.KEYS, keys.CRONS)) > 0


def not_found(name: str) -> NotFound:
    return NotFound(f"there is no schedule {name[: limits.NAME_CHARS_MAX]!r}")


# ---- Runs ----


def tick(ctx: ApplyContext, command: CronTick) -> str | TqError:
    """Submit the task for a schedule's due run, and advance to the next run time. Return the outcome, such as RAN.

    If earlier runs are unfinished, the overlap policy decides. "allow" ignores them, and "skip" skips this run. "queue"
    makes this run wait for them. "cancel" cancels them and makes this run wait until they have stopped.
    """
    existing = _load_if_current(ctx, command)
    if isinstance(existing, str | TqError):  # The command is outdated (STALE) or invalid.
        return existing
    schedule = attrs.evolve(existing, next_ms=command.next)
    overlap = existing.plan.overlap
    has_ended_stranded = ctx.state_format >= STRANDED_RUNS_FORMAT and _end_stranded_runs(ctx, existing)
    earlier_runs = [] if overlap == "allow" else _unfinished_runs(ctx.txn, existing.last_ids)
    queued = [id for id in earlier_runs if _is_waiting_for_earlier_run(ctx.txn, id)]
    blocking = [id for id in earlier_runs if id not in queued]
    if has_ended_stranded and not blocking:
        queued = []  # The queued run is about to start.
    would_skip = overlap == "skip" or (overlap == "queue" and queued)
    may_end_runs = would_skip and ctx.state_format < NEXT_RUN_FORMAT
    if may_end_runs and blocking and all(_yields_to_next_run(ctx.txn, id) for id in blocking):
        for id in blocking:
            to_final(ctx, must_load(ctx, id), t.Event.NEXT_RUN, State.DEAD, Reason.ATTEMPTS)
        earlier_runs, queued = _unfinished_runs(ctx.txn, earlier_runs), []  # The queued run is about to start.
    if earlier_runs:
        if overlap == "skip" or queued:  # At most one run waits for earlier runs.
            save(ctx, existing, attrs.evolve(schedule, skipped=schedule.skipped + 1))
            return SKIPPED
        if overlap == "cancel":
            unfinished = [id for id in earlier_runs if _read_state(ctx.txn, id) not in FINAL_STATES]
            cancel(ctx, Cancel(unfinished, limits.CANCEL_GRACE_MS_DEFAULT))
            earlier_runs = _unfinished_runs(ctx.txn, existing.last_ids)
    schedule, outcome, _error = _submit_run(ctx, schedule, command.id, command.time, earlier_runs)
    save(ctx, existing, schedule)
    return outcome


def _end_stranded_runs(ctx: ApplyContext, schedule: Schedule) -> bool:
    """End the runs that would block the due one although no worker can run them. Return whether there were any."""
    plan = schedule.plan
    if plan.overlap == "cancel" or not (ids := _unfinished_runs(ctx.txn, schedule.last_ids)):
        return False
    due = parse(ctx.manifests.preview(_keep_queue(ctx, schedule, plan.task)))
    if plan.overlap != "allow":
        return end_stranded(ctx, schedule.name, due, ids)
    return due.unique is not None and end_stranded(ctx, schedule.name, due, ids, only_key=due.unique[0])


def move_next_run(ctx: ApplyContext, command: CronMove) -> str | TqError:
    """Store the next run time that the leader has computed, and count the runs that were missed."""
    existing = _load_if_current(ctx, command)
    if isinstance(existing, str | TqError):  # The command is outdated (STALE) or invalid.
        return existing
    save(
        ctx,
        existing,
        attrs.evolve(existing, next_ms=command.next, is_next_known=True, missed=existing.missed + command.missed),
    )
    return MOVED


def run_now(ctx: ApplyContext, command: CronRun) -> object:
    """Submit a schedule's task immediately, even if earlier runs are unfinished. The next run time is unchanged.

    ``command.id`` becomes the new task's ID. It also serves as the operation ID, so a resent request submits nothing.
    The schedule's record of its runs is updated only if the task was created.
    """

    def apply_change() -> TqError | None:
        existing = find(ctx.txn, command.name)
        if existing is None:
            return not_found(command.name)
        schedule, outcome, error = _submit_run(ctx, existing, command.id, ctx.time_ms, earlier_runs=[])
        if outcome == RAN:
            save(ctx, existing, schedule)
        return error

    return _run_once(ctx, command.id, Op.CRON_RUN, apply_change)


def _load_if_current(ctx: ApplyContext, command: CronTick | CronMove) -> Schedule | str | TqError:
    """Return the schedule that a leader's command refers to, or STALE if the command must be ignored.

    That is the case if the schedule was removed, changed or advanced after the leader read it, or if a tick comes
    before its run time is known and due. Return an error if the proposed next run time is not after the current one.
    """
    schedule = find(ctx.txn, command.name)
    if schedule is None or (schedule.revision, schedule.timer_ms) != (command.revision, command.time):
        return STALE
    is_tick = isinstance(command, CronTick)
    if is_tick and (not schedule.is_next_known or command.time > ctx.time_ms):
        return STALE
    if command.next is not None and command.next <= command.time:
        return InvalidRequest.of("next", command.next, f"must be later than the current run at {command.time}")
    return schedule


def _keep_queue(ctx: ApplyContext, schedule: Schedule, task: bytes) -> bytes:
    """Keep a run from following a published queue, unless an unrestricted client set the schedule.

    A schedule in an app's code already has that code's queue.
    """
    filled = ctx.manifests.preview(task)
    if filled is task or (queue := parse(task).queue) == parse(filled).queue:
        return task
    scopes = [QueueScope(tuple(key.queues)) for key in ctx.keyring.keys.values() if key.name == schedule.by]
    return task if schedule.is_manual and all(scope.is_unrestricted for scope in scopes) else pin_queue(task, queue)


def _submit_run(
    ctx: ApplyContext, schedule: Schedule, id: bytes, time_ms: int, earlier_runs: list[bytes]
) -> tuple[Schedule, str, TqError | None]:
    """Submit the task for one run of a schedule. The task waits until those in ``earlier_runs`` have finished.

    Return ``(updated schedule, outcome, error or None)``. The caller must save the schedule. The outcome is one of:

    - RAN: The task was created.
    - SKIPPED: The task has a ``unique`` key, and another task with that key exists.
    - REJECTED: The submission failed for another reason, such as a full queue.
    """
    # The schedule remembers its unfinished tasks and the new one, so that it can detect overlapping runs.
    last_ids = [*_unfinished_runs(ctx.txn, schedule.last_ids), id][-limits.CRON_RUNS_SEEN_MAX :]
    spec = schedule.plan.build_task(schedule.name, id, time_ms, earlier_runs)
    task = _keep_queue(ctx, schedule, encode_in_format(spec, ctx.state_format))
    with nullcontext() if ctx.state_format < replay_only.SCHEDULED_OPTIONS_FORMAT else ctx.use_state_format():
        item = submit(ctx, Submit([task]))[0]
    # ``submit`` returns a false value for a task that was created normally. For a duplicate, ``holder`` is the task
    # that has the unique key.
    outcome, _state, holder, error = item or (SubmitOutcome.CREATED, None, id, [])
    if outcome == SubmitOutcome.CREATED:
        return (
            attrs.evolve(schedule, last_ms=time_ms, last_ids=last_ids, last_error=None, runs=schedule.runs + 1),
            RAN,
            None,
        )
    if outcome == SubmitOutcome.DUPLICATE:
        duplicate_error = InvalidState(
            f"schedule {schedule.name!r} submitted no task because task {holder.hex()} holds the same unique key"
        )
        return attrs.evolve(schedule, skipped=schedule.skipped + 1), SKIPPED, duplicate_error
    rejection = from_wire(error)
    return attrs.evolve(schedule, last_ms=time_ms, last_error=rejection.code), REJECTED, rejection


def _unfinished_runs(txn: ReadTxn, ids: list[bytes]) -> list[bytes]:
    """Return the runs that are unfinished, or whose handler is still running (``attempts/overruns.py``)."""
    return [
        id
        for id in ids
        if (state := _read_state(txn, id)) is not None
        and (state not in FINAL_STATES or overrun_record.find(txn, overrun_record.TASK + id))
    ]


def _yields_to_next_run(txn: ReadTxn, id: bytes) -> bool:
    """Return whether a run is only waiting for a retry of the default policy, and has no progress to lose."""
    task = t.read_task(txn, id)
    return (
        task is not None
        and has_default_policy(task)
        and history.is_in_backoff(txn, task)
        and not step_log.has_work(txn, task)
        and not overrun_record.find(txn, overrun_record.TASK + id)
    )


def _is_waiting_for_earlier_run(txn: ReadTxn, id: bytes) -> bool:
    """Return whether a schedule's task has not started because it is waiting for an earlier run.

    The state WAITING alone does not prove that. A task that has already started is also WAITING while it is suspended,
    or while it waits for another task (its delegate) to produce its result.
    """
    task = t.read_task(txn, id)
    if task is None or task.state is not State.WAITING:
        return task is not None and task.is_awaiting_predecessor and not task.fence
    return task.reason not in SUSPENDED_REASONS and inputs.read_delegate(txn, id) is None


def _read_state(txn: ReadTxn, id: bytes | None) -> State | None:
    raw = None if id is None else txn.get(Table.TASKS, id)
    return None if raw is None else t.state_of(raw)


# ---- Views ----


def to_view(txn: ReadTxn, schedule: Schedule) -> dict[str, Any]:
    """Return a schedule as clients see it."""
    plan, spec = schedule.plan, parse(schedule.plan.task)
    # If the latest run was rejected, it has no task, and `last_id` would name the task of an earlier run.
    last_id = None if schedule.last_error or schedule.last_ms is None else schedule.last_id
    # Workers declare the schedules that their app defines. Each declaration counts the worker sessions that made it.
    declarations = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.declared(schedule.id))]
    state = _read_state(txn, last_id)
    return {
        "name": schedule.name,
        **{field.name: getattr(plan, field.name) for field in attrs.fields(ScheduleSpec)},
        "type": spec.type,
        "queue": spec.queue,
        "by": schedule.by,
        "by_hand": schedule.is_manual,
        "created_ms": schedule.created_ms,
        "changed_ms": schedule.changed_ms,
        "paused": None if schedule.paused is None else schedule.paused._asdict(),
        "next_ms": schedule.next_ms if schedule.is_next_known and schedule.is_active else None,
        "retired_ms": schedule.retired_ms,
        "workers": sum([session_count for _name, _plan, _position, _worker, session_count in declarations]),
        "last_ms": schedule.last_ms,
        "last_id": last_id,
        "last_state": None if state is None else STATE_NAMES[state],
        "last_error": schedule.last_error,
        "runs": schedule.runs,
        "skipped": schedule.skipped,
        "missed": schedule.missed,
    }


def find_blocking_run(txn: ReadTxn, schedule: Schedule) -> t.Task | None:
    """Return the oldest run that can block the schedule, preferably one that is not waiting itself."""
    ids = schedule.last_ids
    if schedule.plan.overlap == "allow":  # Only a unique key can then cause skips, and the latest run would hold it.
        ids = ids[-1:] if schedule.skipped and schedule.last_error is None else []
    runs = [
        t.unpack(id, raw) for id in ids if (raw := txn.get(Table.TASKS, id)) and t.state_of(raw) not in FINAL_STATES
    ]
    return min(runs, key=lambda run: run.state is State.WAITING, default=None)
