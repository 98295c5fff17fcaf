"""Tests of the references that a task keeps after it has continued as new."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model import handover_record, step_record
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import Spec, encode, promise_id
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.durable import earlier_runs
from tq.statemachine.replay_only import DURABLE_FORMAT
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.tables import Table

TASK = id_of(1)


class Loop(Driver):
    """Runs one task that continues as new."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.open_session(types=("echo", *Feature))
        self.submit(1)
        self.begin_run()

    def begin_run(self) -> None:
        ((_id, self.fence),) = self.claim()
        self.rows = 0

    def record(self, row: bytes) -> None:
        assert self.execute(c.StepsAppend([[TASK, self.fence, self.rows, row, None, False]]))[1] == [0]
        self.rows += 1

    def request(self, *ids: bytes, **fields: Any) -> None:
        """Submit promises, and record them in one row."""
        self.execute(c.Submit([encode(Spec(id, "ask", b"", promise=True, **fields)) for id in ids]))
        self.record(step_record.encode_tasks(b"key", "ask", ids))

    def answer(self, *ids: bytes) -> None:
        for id in ids:
            self.execute(c.Settle(id, [int(Outcome.COMPLETE), ["text/plain", b"yes"]], "me"))

    def next_run(self, *passed: bytes) -> None:
        if passed:
            self.record(handover_record.encode(passed))
        self.report(TASK, self.fence, Outcome.CONTINUE, ["text/plain", b""])
        self.begin_run()

    def wait(self, days: int = 2) -> None:
        self.now_ms += days * limits.DAY_MS
        for kind in (Timer.REFERENCES, Timer.EXPIRES, Timer.RETENTION, Timer.KEPT, Timer.GROUP_KEPT):
            while self.advance(kind):
                self.now_ms += 1

    def stored(self, *ids: bytes) -> list[str | None]:
        return [self.txn.get(Table.TASKS, id) and queries.get_task(self.txn, id, 0)["state"] for id in ids]


def keyed(number: int) -> bytes:
    return promise_id("default", "ask", str(number))


@pytest.mark.parametrize("count", [1, 20], ids=["single", "batch"])
def test_item_is_kept_for_one_more_run_or_while_it_is_passed_on(count: int) -> None:
    loop, passed, others = Loop(), id_of(2), [id_of(n) for n in range(3, 3 + count)]
    loop.request(passed, *others, kept_for=TASK)
    loop.answer(passed, *others)
    loop.next_run(passed)
    loop.wait()
    assert loop.stored(passed, *others) == ["completed"] * (count + 1)
    for _ in range(3):
        loop.next_run(passed)
        loop.wait()
    assert loop.stored(passed, *others) == ["completed"] + [None] * count
    loop.next_run()
    loop.next_run()
    loop.wait()
    assert loop.stored(passed) == [None]


def test_group_of_owned_promises_is_released_with_its_members() -> None:
    loop, member = Loop(), Spec(id_of(2), "ask", b"", promise=True, kept_for=TASK)
    loop.execute(c.SubmitGroups([encode(member)], [[id_of(3), "all", None, [member.id], []]], None))
    loop.answer(member.id)
    for expected in ("completed", None):
        loop.next_run()
        loop.wait()
        assert loop.stored(member.id) == [expected]


def test_owned_promise_stays_open_while_it_is_passed_on() -> None:
    loop, ids = Loop(), [id_of(n) for n in (2, 3, 4)]
    loop.request(*ids, kept_for=TASK)
    loop.next_run(*ids[:2])
    assert loop.stored(*ids) == ["waiting", "waiting", "cancelled"]
    loop.next_run(ids[0])
    assert loop.stored(*ids) == ["waiting", "cancelled", "cancelled"]
    loop.fail(TASK, loop.fence, permanent=True)
    assert loop.stored(*ids) == ["cancelled"] * 3
    loop.execute(c.Retry(loop.new_operation_id(), [TASK]))
    assert loop.stored(*ids) == ["waiting", "cancelled", "cancelled"]


def test_keyed_promise_is_kept_until_it_is_old_or_displaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(earlier_runs, "KEYED_PROMISES_MAX", 4)
    loop, ids = Loop(), [keyed(n) for n in range(8)]
    for id in ids:
        loop.request(id, keyed(0))
        loop.answer(id)
        loop.next_run()
    loop.wait(300)
    loop.next_run()
    loop.wait()
    assert [n for n, state in enumerate(loop.stored(*ids)) if state] == [0, 4, 5, 6, 7]
    loop.wait(70)
    loop.next_run()
    loop.wait()
    assert loop.stored(*ids) == [None] * 8


def test_earlier_run_does_not_keep_an_expired_promise() -> None:
    loop = Loop()
    loop.request(keyed(1), expires_in_ms=5)
    loop.next_run()
    loop.wait()
    loop.wait()
    loop.request(keyed(1))
    assert loop.stored(keyed(1)) == ["waiting"]


def test_sweep_is_sliced_and_finishes_although_the_task_keeps_continuing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(earlier_runs, "_SLICE_ROWS", 2)
    loop, ids = Loop(), [id_of(n) for n in range(2, 10)]
    loop.request(*ids, kept_for=TASK)
    loop.next_run(*ids[:3])
    assert loop.stored(*ids) == ["waiting"] * 8
    for _ in range(10):
        loop.restart()
        loop.next_run(*ids[:3])
        loop.now_ms += 1
        assert loop.advance(Timer.REFERENCES) == 1
    loop.wait()
    assert loop.stored(*ids) == ["waiting"] * 3 + [None] * 5


def test_purge_during_a_sweep_leaves_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(earlier_runs, "_SLICE_ROWS", 1)
    loop = Loop()
    loop.request(id_of(2), id_of(3), kept_for=TASK)
    loop.request(keyed(1), expires_in_ms=5)
    loop.next_run(id_of(3))
    loop.complete(TASK, loop.fence)
    loop.execute(c.Purge(loop.new_operation_id(), [TASK]))
    loop.wait()
    loop.wait()
    assert loop.txn.scan(Table.KEYS, b"j", keys.prefix_end(b"j"), 1) == []


def test_older_format_releases_everything_immediately() -> None:
    loop = Loop(format_=DURABLE_FORMAT)
    loop.request(id_of(2), kept_for=TASK)
    loop.request(keyed(1))
    loop.answer(keyed(1))
    loop.next_run(id_of(2))
    assert loop.stored(id_of(2)) == ["cancelled"]
    loop.wait()
    assert loop.stored(id_of(2), keyed(1)) == [None, None]
