"""Compares the queries in ``tq/statemachine/views/queries.py`` with the reference model."""

from collections import Counter
from typing import Any

import pytest

from tests.simulation.statemachine.model import Model, Task
from tq import limits
from tq.errors import NotFound
from tq.model.enums import State
from tq.statemachine.access import audit
from tq.statemachine.access.keyring import Keyring
from tq.statemachine.commands import Timer
from tq.statemachine.settings import Settings
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn

ALL_PARTS = 7


def check(txn: ReadTxn, model: Model, settings: Settings) -> None:
    for id, task in model.tasks.items():
        _check_task(queries.get_task(txn, id, ALL_PARTS), task)
    for id in model.tombstones:
        with pytest.raises(NotFound) as error:
            queries.get_task(txn, id, ALL_PARTS)
        assert error.value.detail["purged"] is True
    unmodelled = {Timer.KEY_LIMIT, Timer.KEYS_SET, Timer.RETIRED_QUEUE}
    unmodelled |= {Timer.QUEUE_LIMIT} if model.choices.queues else set()
    for kind in set(Timer) - unmodelled - ({Timer.RETENTION} if model.retention.size_limit else set()):
        waits = model.timers(kind)
        assert queries.next_due_ms(txn, kind, settings) == (waits[0][0] if waits else None), kind
    assert queries.log_time_ms(txn) == model.time
    _check_sessions(txn, model)
    _check_numbers(txn, model)
    _check_keys(txn, model)


def _check_keys(txn: ReadTxn, model: Model) -> None:
    assert {id: key.to_view() for id, key in Keyring(txn).keys.items()} == {
        id: model.keys.view(id) for id in model.keys.keys
    }
    rows, _ = audit.read_page(txn, model.time)
    actual = [(row["time_ms"], row["by"], row["address"], row["what"], row["outcome"]) for row in rows]
    expected = [note for note in model.keys.audit_log if note[0] + limits.AUDIT_KEEP_MS > model.time]
    assert actual == expected[::-1][: limits.AUDIT_PAGE_MAX]


def _check_task(shown: dict[str, Any], task: Task) -> None:
    assert shown["state"] == task.state.name.lower()
    assert shown["payload"] == task.spec.payload
    assert (shown["queue"], shown["type"], shown["priority"]) == (task.spec.queue, task.spec.type, task.spec.priority)
    assert (shown["attempt"], shown["crashes"], shown["fence"]) == (task.attempt, task.crashes, task.fence)
    assert (shown["due_ms"], shown["created_ms"], shown["ended_ms"]) == (task.due, task.created, task.ended)
    assert shown["timeout_ms"] == task.options.timeout_ms
    assert shown["attempts_max"] == task.options.retry.attempts_max
    result = None if shown["result"] is None else (shown["result_content_type"], shown["result"])
    assert result == task.result
    assert (shown["worker"] is not None) == (task.state in (State.RUNNING, State.COMPLETED))
    checkpoint = None if task.checkpoint is None else task.checkpoint[2]
    assert shown["checkpoint_bytes"] == (None if checkpoint is None else len(checkpoint))
    past = [(row["fence"], row["attempt"], row["outcome"]) for row in shown["history"] if row["outcome"] != "stale"]
    assert past == task.history


def _check_sessions(txn: ReadTxn, model: Model) -> None:
    assert {row[0] for row in queries.iter_sessions(txn)} == set(model.sessions)
    for id, session in model.sessions.items():
        assert queries.last_seq(txn, id) == (-1 if session.seq is None else session.seq)
    running = {id: task for id, task in model.tasks.items() if task.state is State.RUNNING}
    assert {(session, id, fence) for session, id, fence, _ in queries.iter_leases(txn)} == {
        (task.session, id, task.fence) for id, task in running.items()
    }
    for _, id, _, grace_ms in queries.iter_leases(txn):
        grace = running[id].grace
        assert grace_ms == (None if grace is None else max(0, grace - model.time))


def _check_numbers(txn: ReadTxn, model: Model) -> None:
    states = Counter(task.state.name.lower() for task in model.tasks.values())
    assert {name: n for name, n in queries.count_tasks(txn).items() if n} == dict(states)
    rows = [row for page in queries.queue_pages(txn, queries.log_time_ms(txn)) for _number, row in page]
    assert {row["name"] for row in rows} == {task.spec.queue for task in model.tasks.values()} | model.queues.keys()
    shown = model.key_limits.ready_ids()
    for row in rows:
        assert row["settings"] == model.settings_view(row["name"])
        queue_tasks = [task for task in model.tasks.values() if task.spec.queue == row["name"]]
        assert row["running"] == sum(task.state is State.RUNNING for task in queue_tasks)
        assert sum(row["pending"].values()) == sum(task.state is State.PENDING for task in queue_tasks)
        heads: dict[object, Any] = {}  # The first queued task of each type and priority
        for task in sorted([task for task in queue_tasks if task.spec.id in shown], key=lambda task: task.position):
            heads.setdefault((task.lane, task.spec.priority), task)
        ready = [task.ready_since for task in heads.values()]
        assert row["name"] in model.choices.queues or row["oldest_ready_ms"] == min(ready, default=None)
