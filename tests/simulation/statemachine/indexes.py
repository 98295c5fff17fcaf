"""Consistency checks for the store's tables, which are read through ``tq/store/keys.py``.

Each task has exactly the rows that its state requires, every row belongs to a task, and every counter equals a recount.
The timer and ordering rows are also compared with the reference model.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

from tests.simulation.statemachine.model import Model, Session
from tests.simulation.statemachine.model_groups import NO_FAILURE
from tq import limits
from tq.model import cbor
from tq.model.enums import FINAL_STATES, SUSPENDED_REASONS, State
from tq.statemachine.attempts import checkpoint, history, overrun_record, values
from tq.statemachine.commands import Timer
from tq.statemachine.durable import mailbox, pause_record, step_log
from tq.statemachine.limits import overtaking
from tq.statemachine.queues import queue_settings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.record_blocks import BLOCK_BYTES_MAX
from tq.statemachine.tasks.tombstones import BLOCKS_BY_TAG, queues_of
from tq.statemachine.workflows import group, group_record, inputs, plans
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

KEY_LIMIT_TIMERS = (Timer.KEY_LIMIT, Timer.KEYS_SET)
_MODELLED_TIMERS = set(Timer) - {*KEY_LIMIT_TIMERS, Timer.RETENTION, Timer.TOMBSTONE, Timer.RETIRED_QUEUE}
QUEUED_STATES = (State.WAITING, State.SCHEDULED, State.PENDING)


def read_table(txn: ReadTxn, table: Table) -> list[tuple[bytes, bytes]]:
    return txn.scan(table, b"\x00", None, 1_000_000)


def read_task(txn: ReadTxn, id: bytes) -> dict[str, Any] | None:
    """Return all visible fields of a task, or None if it does not exist."""
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        return None
    task = t.unpack(id, raw)
    result = txn.get(Table.RESULTS, id)
    pause = pause_record.read(txn, id)
    past = [(row[1], row[2], row[0]) for row in history.read_rows(txn, task) if row[0] != history.STALE]
    if task.state is State.COMPLETED:
        past.append((task.fence, task.attempt, history.COMPLETED))
    return {
        "state": task.state,
        "attempt": task.attempt,
        "crashes": task.crashes,
        "snoozes": task.snoozes,
        "fence": task.fence,
        "cancelling": task.is_cancelling,
        "reason": t.REASON_NAMES[task.reason],
        "due_ms": task.due_ms or None if task.state is State.SCHEDULED or task.reason in SUSPENDED_REASONS else None,
        "deadline_ms": task.deadline_ms or None,
        "expires_ms": task.expiry_timer_ms or None,
        "ended_ms": None if task.is_unwinding else task.ended_ms or None,
        "result": None if result is None else tuple(cbor.loads(result)),
        "history": past,
        "checkpoint": checkpoint.load(txn, task),
        "memory": _read_step_log(txn, id),
        "mailbox": [tuple(signal) for signal in read_mailbox(txn, id)],
        "pause": pause and (pause.fence, pause.tries, pause.body),
        "values": values.read(txn, task),
    }


def read_mailbox(txn: ReadTxn, id: bytes) -> list[mailbox.Message]:
    """Return a task's unread signals in the order of their arrival, after checking the mailbox's totals."""
    rows = txn.scan(Table.KEYS, keys.signals(id), keys.prefix_end(keys.signals(id)), limits.MAILBOX_SIGNALS_MAX)
    signals = sorted([mailbox.Message(*cbor.loads(raw)) for _, raw in rows], key=lambda signal: signal.number)
    assert mailbox.read_summary(txn, id)[1:] == (len(signals), sum(signal.size_bytes for signal in signals))
    return signals


def read_request(txn: ReadTxn, id: bytes) -> tuple[Any, ...]:
    """Return the named limits of the step for which a task waits."""
    raw = txn.get(Table.TASKS, id)
    named = raw and t.unpack(id, raw).named
    return named.request if named else ()


def read_hooks(txn: ReadTxn, now_ms: int) -> list[tuple[int, bytes, bytes]]:
    """Return the due time, ID and watched task of each hook. One that has been submitted counts as due now."""
    due = {key[-16:]: keys.TIMER.unpack(key)[1] for key, _ in scan(txn, Table.TIMERS, bytes((Timer.HOOK,)))}
    rows = [*scan(txn, Table.KEYS, keys.pending_hook(b"")), *scan(txn, Table.KEYS, keys.watched_by(b""))]
    return [(due.get(key[-16:], now_ms), key[-16:], value[:16]) for key, value in rows]


def read_history(txn: ReadTxn, id: bytes) -> list[list[Any]]:
    """Return a task's history rows."""
    raw = txn.get(Table.TASKS, id)
    return [] if raw is None else history.read_rows(txn, t.unpack(id, raw))


def read_tombstones(txn: ReadTxn) -> dict[bytes, int]:
    """Return the expiry time of each tombstone, after checking the order, sizes and timers of the blocks."""
    until, timers, previous = {}, {}, (b"", b"")
    for key, value in read_table(txn, Table.TOMBSTONES):
        if len(key) == 16:
            times, tag, last = [(key, cbor.loads(value)[3])], b"", key
        else:
            tag, last = key[16:17], key[17:]
            times = [(record[:16], int.from_bytes(record[16:22])) for record in BLOCKS_BY_TAG[tag].records(value)]
            assert times == sorted(times)
            assert times[-1][0] == last
            assert (tag, times[0][0]) > previous, "blocks overlap"
            assert len(value) <= BLOCK_BYTES_MAX
            previous = (tag, last)
        assert until.keys().isdisjoint(dict(times)), "an ID has two tombstones"
        until |= dict(times)
        timers[keys.timer(Timer.TOMBSTONE, min(time for _, time in times), last)] = tag
    assert {key: tag for key, tag in read_table(txn, Table.TIMERS) if key[0] == Timer.TOMBSTONE} == timers
    return until


def read_sizes(txn: ReadTxn) -> dict[bytes, int]:
    """Return what each task would count toward the size limit, computed from its rows."""
    sizes = Counter({id: limits.FINISHED_TASK_OVERHEAD_BYTES for id, _ in read_table(txn, Table.TASKS)})
    for id, value in read_table(txn, Table.SPECS) + read_table(txn, Table.RESULTS):
        sizes[id] += len(value)
    for id, raw in read_table(txn, Table.TASKS):
        sizes[id] += sum(len(name) + len(data) for name, *_, data in values.read(txn, t.unpack(id, raw)))
    for key, value in read_table(txn, Table.HISTORY):
        if key == keys.step_log_head(key[:16]):
            sizes[key[:16]] += step_log.read_header_of(txn, key[:16]).size_bytes
        elif key < keys.step_log_row(key[:16], 0):
            sizes[key[:16]] += len(value)
    for key, measured in read_table(txn, Table.ENDED):
        if measured and t.unpack(key[-16:], txn.get(Table.TASKS, key[-16:])).stale_count:
            sizes[key[-16:]] = int.from_bytes(measured[:4])  # A late report does not change the measured size.
    return sizes


def _check_size_limit(txn: ReadTxn) -> int:
    """Check that each measured task is either counted or set aside, and return the total of the counted sizes."""
    ended = read_table(txn, Table.ENDED)
    counted = {keys.counted(key): value for key, value in ended if len(value) == 4}
    assert {key: value for key, value in read_table(txn, Table.KEYS) if key[:1] == keys.COUNTED} == counted
    set_aside = {bytes((Timer.RECOUNT,)) + value[4:] + key[-16:] for key, value in ended if len(value) > 4}
    assert {key for key, _ in read_table(txn, Table.TIMERS) if key[0] == Timer.RECOUNT} == set_aside
    assert not any(value for key, value in ended if key[0] == State.DEAD)
    return sum(map(int.from_bytes, counted.values()))


def check(txn: ReadTxn, ids: set[bytes], tombstones: set[bytes]) -> None:
    tasks = {id: t.unpack(id, raw) for id, raw in read_table(txn, Table.TASKS)}
    assert set(tasks) == ids, f"stored only: {tasks.keys() - ids}, expected only: {ids - tasks.keys()}"
    assert {id for id, _ in read_table(txn, Table.SPECS)} == ids
    assert read_tombstones(txn).keys() == tombstones

    ready = {id: key for key, id in read_table(txn, Table.READY)}
    assert len(ready) == len(read_table(txn, Table.READY))
    shown = {
        id
        for id, task in tasks.items()
        if task.state is State.PENDING and not (task.flags & t.LIMITED and task.state_value)
    }
    assert set(ready) == shown
    for id, key in ready.items():
        task = tasks[id]
        place = (*inputs.queue_and_lane(txn, task), 255 - task.priority, task.ready_index, task.ready_ordinal)
        assert keys.READY.unpack(key) == place

    held = [(key[16:], key[:16], keys.unpack_u64(fence)) for key, fence in read_table(txn, Table.HELD)]
    running = [(id, task.session, task.fence) for id, task in tasks.items() if task.state is State.RUNNING]
    assert sorted(held) == sorted(running)

    for task in tasks.values():
        assert bool(task.session) == (task.state in (State.RUNNING, State.COMPLETED)), "whose session"

    ended = [keys.ENDED.unpack(key) for key, _ in read_table(txn, Table.ENDED)]
    assert sorted(ended) == sorted(
        (int(task.state), task.ended_ms, id) for id, task in tasks.items() if task.state in FINAL_STATES
    )
    assert {id for id, _ in read_table(txn, Table.RESULTS)} <= {
        i for i, k in tasks.items() if k.state is State.COMPLETED
    }
    assert {key[:16] for key, _ in read_table(txn, Table.HISTORY)} <= ids
    checkpointed_ids = {key[:16] for key, _ in read_table(txn, Table.HISTORY) if key == keys.checkpoint(key[:16])}
    ids_with_steps = {id for id, task in tasks.items() if step_log.count_records(txn, task)}
    handed_over_ids = {
        id for id, task in tasks.items() if task.state not in FINAL_STATES and step_log.read_header(txn, task).handovers
    }
    assert ids_with_steps | handed_over_ids == {
        key[:16] for key, _ in read_table(txn, Table.HISTORY) if key == keys.step_log_head(key[:16])
    }
    assert checkpointed_ids | ids_with_steps | handed_over_ids == {
        id for id, task in tasks.items() if task.flags & t.HAS_CHECKPOINT_OR_STEPS
    }
    assert not any(tasks[id].state in FINAL_STATES for id in checkpointed_ids), "a checkpoint outlived its task"
    withdrawn = {key[-16:] for key, _ in scan(txn, Table.KEYS, keys.withdrawn())}
    assert all(id in ids or group.read(txn, id) for id in withdrawn), "a withdrawal outlived its task"
    failed = {key for key, _ in scan(txn, Table.KEYS, keys.failed_holder())}
    stopped = [task for task in tasks.values() if task.is_cleaning_up or task.state in FINAL_STATES - {State.COMPLETED}]
    assert failed <= {keys.failed_holder(task.unique_hash, task.id) for task in stopped}, "failed holders"
    unwinding = {key[keys.UNWINDING_ID] for key, _ in scan(txn, Table.KEYS, keys.unwinding())}
    assert unwinding == {id for id, task in tasks.items() if task.is_unwinding}, "unwinding tasks"
    ranks = dict(scan(txn, Table.KEYS, keys.order_rank()))
    assert {key[-16:] for key in ranks} <= ids, "a rank outlived its task"
    ranked = {key[-16:]: keys.unpack_u64(row[:8]) for key, row in scan(txn, Table.KEYS, keys.order_progress())}
    assert ranked == Counter(row[:16] for row in ranks.values()), "ranked tasks of order keys"
    holds = {
        keys.overrun_hold(resource, each.session, each.fence)
        for each in overrun_record.read_all(txn)
        for resource in each.resources
    }
    assert {key for key, _ in scan(txn, Table.KEYS, keys.overrun_holds())} == holds, "resources of overruns"
    _check_counts(txn, tasks)
    _check_names(txn, tasks)


def read_names(txn: ReadTxn) -> list[tuple[str, str]]:
    """Return the (kind, name) pairs that have a number, ordered by kind and number."""
    kinds = {keys.KIND_QUEUE: "queue", keys.KIND_TYPE: "type"}
    return [(kinds[key[:1]], name.decode()) for key, name in read_table(txn, Table.NAMES) if key[:1] in kinds]


def _check_names(txn: ReadTxn, tasks: dict[bytes, t.Task]) -> None:
    """Check that names and numbers map to each other, and that every number in use has a name."""
    names_by_number = {
        (key[:1], keys.unpack_name_number(key)): name for key, name in read_table(txn, Table.NAMES) if key[:1] in b"qt"
    }
    back = {
        (key[:1].lower(), keys.unpack_number(raw)[0]): key
        for key, raw in read_table(txn, Table.NAMES)
        if key[:1] in b"QT"
    }
    assert back == {
        (kind, number): keys.number_by_name(kind, name.decode()) for (kind, number), name in names_by_number.items()
    }
    used = {(keys.KIND_QUEUE, task.queue) for task in tasks.values()} | {
        (keys.KIND_TYPE, task.type) for task in tasks.values()
    }
    used |= {(keys.KIND_QUEUE, number) for number in queue_settings.read_all(txn)}
    assert used <= names_by_number.keys(), "a name was forgotten that something has"


def _check_counts(txn: ReadTxn, tasks: dict[bytes, t.Task]) -> None:
    expected: Counter[bytes] = Counter()
    for task in tasks.values():
        expected[keys.count_paused(task.queue)] += pause_record.read(txn, task.id) is not None
        band = 0 if task.priority < 100 else 1 if task.priority < 200 else 2
        if task.reason in SUSPENDED_REASONS:
            assert task.state is State.WAITING
            band = keys.SUSPENDED_BAND
        expected[keys.count_state(task.queue, task.state, band)] += 1
        if task.state is State.PENDING and not (task.flags & t.LIMITED and task.state_value):
            expected[keys.count_ready(*inputs.queue_and_lane(txn, task))] += 1
        if task.state in FINAL_STATES and task.state is not State.DEAD and not task.flags & t.OWN_RETENTION:
            expected[keys.COUNT_FINISHED] += 1
    for overrun in overrun_record.read_all(txn):
        expected.update([keys.count_overruns(keys.unpack_queue(id)) for id in overrun.ids_of(overrun_record.QUEUE)])
    expected[keys.COUNT_GROUPS] = sum(key[:1] == b"g" for key, _ in read_table(txn, Table.KEYS))
    expected[keys.COUNT_PLAN_BYTES] = sum(plan.size for plan in plans.read_all(txn) if not plan.is_committed)
    expected[keys.COUNT_FINISHED_BYTES] = _check_size_limit(txn)
    expected = +expected
    stored = {key: keys.unpack_u64(value) for key, value in read_table(txn, Table.COUNTS)}
    assert {key: n for key, n in stored.items() if n} == dict(expected), "counts differ from a recount"


def check_sessions(txn: ReadTxn, model: Model) -> None:
    stored = {key: cbor.loads(value) for key, value in read_table(txn, Table.SESSIONS) if len(key) == 16}
    assert {key[:16] for key, _ in read_table(txn, Table.SESSIONS)} == set(stored), "a row of a session that is over"
    expected = {id: [s.name, list(s.types), list(s.queues), *_optional_fields(s)] for id, s in model.sessions.items()}
    assert stored == expected


def _optional_fields(session: Session) -> list[Any]:
    if session.batches or session.durable_types:
        declared = [[], sorted(set(session.durable_types))] if session.durable_types else []
        return [session.key, [[type_, *rule] for type_, rule in session.batches.items()], *declared]
    return [] if session.key is None else [session.key]


def check_order(txn: ReadTxn, model: Model) -> None:
    """Compare the timers, unique keys, idempotency keys and queue order with the model."""
    kinds = _MODELLED_TIMERS - ({Timer.QUEUE_LIMIT} if model.choices.queues else set())
    timers = [keys.TIMER.unpack(key) for key, _ in read_table(txn, Table.TIMERS) if key[0] in kinds]
    expected = [(int(kind), time, id) for kind in kinds for time, id in model.timers(kind)]
    assert read_tombstones(txn) == {id: until for until, id in model.timers(Timer.TOMBSTONE)}
    for id, tombstone in model.tombstones.items():
        if tombstone.submitted is not None and tombstone.until > model.time:
            assert queues_of(txn, id) == [tombstone.submitted.queue], "the queue of a purged task"
    assert sorted(timers) == sorted(expected), "timers"

    uniques = {key[1 + keys.HASH_BYTES :] for key, _ in read_table(txn, Table.KEYS) if key[:1] == b"u"}
    named = {task.spec.unique[0] for task in model.tasks.values() if task.spec.unique is not None}
    assert uniques == {id for key in named for id in model.holders(key)}, "unique keys"
    stopping = {key[keys.UNIQUE_HOLDER_ID] for key, _ in read_table(txn, Table.KEYS) if key[:2] == b"jx"}
    assert stopping == {id for key in named for id in model.holders(key, cancelling=True)}, "stopping holders"
    cleaning = {key[keys.UNIQUE_HOLDER_ID] for key, _ in read_table(txn, Table.KEYS) if key[:2] == b"jy"}
    assert cleaning <= {id for id, task in model.tasks.items() if task.is_cleaning_up}, "cleaning holders"
    overruns = {(each.session, each.fence): bool(each.resources) for each in overrun_record.read_all(txn)}
    assert overruns == dict.fromkeys(model.overruns.ended_early, False) | dict.fromkeys(model.overruns.by_attempt, True)
    for id, task in model.tasks.items():
        if task.state in FINAL_STATES:
            assert overtaking.is_overtaken(txn, id) == model.key_limits.is_overtaken(task), "overtaken tasks"
    updated = {key[2:] for key, _ in read_table(txn, Table.KEYS) if key[:2] == b"jt"}
    assert updated <= model.tasks.keys(), "start times of purged tasks"
    idempotency_keys = {key: id for key, id in read_table(txn, Table.KEYS) if key[:1] == b"i"}
    assert idempotency_keys == {keys.idempotency(key): id for key, id in model.idempotency.items()}, "idempotency keys"

    by_line: dict[bytes, list[bytes]] = {}
    predicted = {id for id, task in model.tasks.items() if task.spec.queue not in model.choices.queues}
    ready = [(key, id) for key, id in read_table(txn, Table.READY) if id in predicted]
    for key, id in ready:
        by_line.setdefault(key[: keys.READY_PAIR.size], []).append(id)
    shown = model.key_limits.ready_ids() & predicted
    assert {id for _, id in ready} == shown, "who can be granted now"
    pending = [(model.tasks[id].position, id) for id in shown]
    entered = sorted(pending)
    for line in by_line.values():
        want = [id for _, id in entered if id in line]
        want.sort(key=lambda id: -model.tasks[id].spec.priority)
        assert line == want, "order in a queue"


def check_groups(txn: ReadTxn, model: Model) -> None:
    """Check that each stored group matches the model's scan of its members."""
    stored = {
        key[1:]: group_record.Group.unpack(key[1:], raw) for key, raw in read_table(txn, Table.KEYS) if key[:1] == b"g"
    }
    assert stored.keys() == model.groups.groups.keys()
    for id, expected in model.groups.groups.items():
        actual = stored[id]
        assert (actual.state, t.REASON_NAMES[actual.reason], actual.open_ms) == (
            expected.state,
            expected.reason,
            expected.open or 0,
        )
        rows_ = [row[1:] for row in group.read_members(txn, id, b"", 1_000)]
        if expected.original is not None:
            original = model.groups.groups[expected.original]
            calls = expected.calls + [call for call in original.calls if id in call.mirrors]
            assert rows_ == [(call.id, call.is_step, True) for call in calls]
            assert (actual.original, actual.counts) == (original.id, stored[original.id].counts)
            continue
        assert rows_ == [(call.id, call.is_step, call.is_alias) for call in expected.calls]
        assert (actual.member_rows, actual.placeholder_rows) == (len(expected.rows), len(rows_) - len(expected.rows))
        counts = [0] * group_record.COLUMNS
        for member in expected.members:
            state, reason = model.groups.state_of(member)
            if member.is_step:
                column = group_record.STEP_ENDED if state in FINAL_STATES else group_record.STEP_UNFINISHED
            else:
                column = group_record.UNNEEDED if reason in NO_FAILURE else int(state)
            counts[column] += 1
        assert actual.counts == counts, f"the members of {id!r}"
    members = {id: task.member.group for id, raw in read_table(txn, Table.TASKS) if (task := t.unpack(id, raw)).member}
    group_ids = {id: home.id for id in model.tasks if (home := model.groups.group_of(id))}
    assert members == group_ids


def count_lines(txn: ReadTxn, queue_name: Callable[[int], str]) -> list[str]:
    lines = []
    for key, value in read_table(txn, Table.COUNTS):
        if key[:1] == b"s" and keys.unpack_u64(value):
            _, queue, state, band = keys.COUNT_STATE.unpack(key)
            band_text = ("low", "normal", "high", "asleep")[band]
            lines.append(f"{queue_name(queue)} {State(state).name.lower()} {band_text} {keys.unpack_u64(value)}")
    return lines or ["none"]


def _read_step_log(txn: ReadTxn, id: bytes) -> list[Any]:
    rows, cursor = [], b""
    while cursor is not None:
        page, cursor, _read_bytes = step_log.read_page(txn, id, cursor, limits.STEP_LOG_BYTES_MAX)
        rows += page
    return rows
