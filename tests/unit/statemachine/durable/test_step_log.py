"""Tests of the step log: its limits, how it is delivered, and which workers receive tasks that have one."""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, START_MS, Driver, id_of
from tq import limits
from tq.errors import InvalidRequest
from tq.model.enums import Feature, Outcome, ReportOutcome, State
from tq.model.positions import GRANT_INPUTS, GRANT_STEP_LOG
from tq.model.task_spec import ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.views import queries
from tq.store.tables import Table

APPLIED, ALREADY, FULL = 0, 1, [3, None]
UNDO = encode(Spec(id_of(90), "undo", b""))


def running(*types: str) -> tuple[Driver, int]:
    """Return a driver in which task 1 is running, and the task's fencing token."""
    d = Driver()
    d.open_session(types=("echo", *(types or (Feature.STEPS,))))
    d.submit(1)
    return d, d.claim()[0][1]


def remember(d: Driver, fence: int, first: int, *rows: bytes, undo: bytes | None = None) -> list[Any]:
    items: list[list[object]] = [[id_of(1), fence, first + n, row, undo, False] for n, row in enumerate(rows)]
    _time_ms, answers = d.execute(c.StepsAppend(items))
    return list(answers)


def granted(d: Driver) -> list[Any]:
    answer: Any = d.execute(c.Claim(SESSION, d.index, [], 1))
    (grant,) = queries.attach_inputs(d.txn, answer)
    return list(grant)


def test_full_step_log_rejects_appends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 5)
    monkeypatch.setattr(limits, "STEP_LOG_BYTES_MAX", 100)
    monkeypatch.setattr(limits, "UNDOS_MAX", 1)
    d, fence = running()
    assert remember(d, fence, 0, b"a", undo=UNDO) == [APPLIED]
    assert remember(d, fence, 1, b"a", undo=UNDO) == [FULL]
    assert remember(d, fence, 1, bytes(100)) == [FULL]
    assert remember(d, fence, 1, b"b", b"c", b"d", b"e", b"f") == [APPLIED] * 4 + [FULL]
    assert [row for _time_ms, row in queries.read_steps(d.txn, id_of(1), b"")[0] or ()] == [
        b"a",
        b"b",
        b"c",
        b"d",
        b"e",
    ]


def test_append_with_another_fencing_token_is_stale() -> None:
    d, fence = running()
    assert remember(d, fence - 1, 0, b"a") == [[ReportOutcome.STALE, State.RUNNING]]
    assert not queries.read_steps(d.txn, id_of(1), b"")[0]


@pytest.mark.parametrize(("has_progressed", "attempt"), [(False, 2), (True, 1)])
def test_only_progress_resets_the_attempt_count(has_progressed: bool, attempt: int) -> None:
    d, fence = running()
    d.fail(id_of(1), fence)
    d.now_ms += limits.HOUR_MS
    d.advance(c.Timer.DUE)
    [(id, fence)] = d.claim()
    assert d.execute(c.StepsAppend([[id, fence, 0, b"a", None, has_progressed]]))[1] == [APPLIED]
    assert d.view(1)["attempt"] == attempt


def test_explain_warns_near_step_limit() -> None:
    d, fence = running()
    remember(d, fence, 0, *[b"a"] * 999)
    for first in range(999, 7_999, 1_000):
        remember(d, fence, first, *[b"a"] * 1_000)
    assert "step history" not in explain(d.txn, id_of(1), START_MS, None)[0]
    remember(d, fence, 7_999, b"a")
    why, _facts = explain(d.txn, id_of(1), START_MS, None)
    assert all(part in why for part in ("step history", "8,000", "10,000"))


def test_invalid_undo_rejects_whole_append() -> None:
    d, fence = running()
    for wrong in (b"nonsense", encode(Spec(id_of(90), "undo", b"", debounce=("k", 1, 0)))):
        items: list[list[object]] = [[id_of(1), fence, n, b"", undo, False] for n, undo in enumerate([None, wrong])]
        assert isinstance(d.execute(c.StepsAppend(items)), InvalidRequest)
    assert queries.read_steps(d.txn, id_of(1), b"") == ([], None)


def test_steps_beyond_grant_size_are_paged() -> None:
    d, fence = running()
    rows = [bytes((n,)) * (limits.GRANT_STEP_LOG_BYTES_MAX // 2 - 100) for n in range(12)]
    assert remember(d, fence, 0, *rows) == [APPLIED] * 12
    d.report(id_of(1), fence, Outcome.RELEASE)
    d.now_ms += 5
    grant = granted(d)
    now_ms, found, cursor = grant[GRANT_STEP_LOG]
    assert (grant[GRANT_INPUTS], now_ms, found) == (None, START_MS + 5, [[START_MS, row] for row in rows[:2]])
    while cursor:
        page, cursor = queries.read_steps(d.txn, id_of(1), cursor)
        assert page
        found += page
    assert [row for _time_ms, row in found] == rows
    assert queries.read_steps(d.txn, id_of(2), b"") == (None, None)


@pytest.mark.parametrize("number", [limits.STEP_LOG_ROWS_MAX, 1 << 30, (1 << 31) - 2, (1 << 31) - 1, (1 << 32) - 1])
def test_reading_past_last_step_returns_nothing(number: int) -> None:
    d, fence = running()
    assert remember(d, fence, 0, b"a", undo=UNDO) == [APPLIED]
    d.execute(c.Checkpoint([[id_of(1), fence, 1, b"checkpoint"]]))
    assert queries.read_steps(d.txn, id_of(1), number.to_bytes(4)) == ([], None)


def test_claim_reads_few_large_step_logs() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.STEPS))
    d.submit(*range(20))
    row = bytes(limits.GRANT_INPUTS_BYTES_MAX // 4)
    for id, fence in d.claim(20):
        d.execute(c.StepsAppend([[id, fence, number, row, None, False] for number in range(2)]))
        d.report(id, fence, Outcome.RELEASE)
    answer: Any = d.execute(c.Claim(SESSION, d.index, [], 20))
    txn = Reads(d.txn)
    grants = queries.attach_inputs(txn, answer)
    assert len(grants) == 20
    assert all(grant[GRANT_STEP_LOG][1:] == [[], bytes(4)] for grant in grants)
    assert txn.read_bytes < 2 * limits.GRANT_INPUTS_BYTES_MAX


class Reads:
    """A transaction wrapper that measures reads of the step log."""

    def __init__(self, txn: Any) -> None:
        self._txn = txn
        self.read_bytes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._txn, name)

    def get(self, table: Table, key: bytes) -> bytes | None:
        value: bytes | None = self._txn.get(table, key)
        self.read_bytes += len(value or b"") * (table is Table.HISTORY)
        return value

    def scan(self, table: Table, *args: Any) -> list[tuple[bytes, bytes]]:
        rows: list[tuple[bytes, bytes]] = self._txn.scan(table, *args)
        self.read_bytes += sum(len(value) for _key, value in rows) * (table is Table.HISTORY)
        return rows


def test_purge_deletes_step_log_within_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 10_000)
    d, fence = running()
    remember(d, fence, 0, *[b"row"] * 10, undo=UNDO)
    d.complete(id_of(1), fence)
    d.make_dead(2)
    operation = c.Purge(d.new_operation_id(), [id_of(1), id_of(2)])
    (_, done), (_, refused) = d.execute(operation)
    assert (done, refused[0]) == (None, "BACKPRESSURE")
    assert not d.txn.count(Table.HISTORY) - 1  # The remaining row belongs to task 2


def test_task_with_inputs_and_steps_needs_both_features() -> None:
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(2)
    d.complete(*d.claim()[0])
    d.submit(1, depends_on=((id_of(2), ON_SUCCESS),), inputs=((id_of(2), "x"),))
    ((id, fence),) = d.claim()
    assert remember(d, fence, 0, b"row") == [APPLIED]
    d.report(id, fence, Outcome.RELEASE)
    ((queue, line),) = d.machine.ready_counts
    name = d.machine.lane_name(line)
    assert (name, d.machine.lane_number(name)) == (" inputs  steps echo", line)
    for n, known in enumerate([(), (Feature.INPUTS,), (Feature.STEPS,)]):
        other = bytes((n,)) * 16
        d.open_session(other, types=("echo", *known))
        assert d.claim(session=other) == []
        assert not d.machine.has_ready(["default"], ["echo"], known)
    assert d.machine.queue_name(queue) == "default"
    d.execute(c.SessionClose(SESSION))
    why, _facts = explain(d.txn, id_of(1), d.now_ms, Workers(d.txn))
    d.open_session(types=("echo", *Feature))
    assert all(part in why for part in ("results", "steps", "upgrade"))
    grant = granted(d)
    assert grant[GRANT_INPUTS][0] == ["x"]
    assert [row for _time_ms, row in grant[GRANT_STEP_LOG][1]] == [b"row"]


def test_each_record_of_a_request_gets_its_own_status() -> None:
    d, fence = running()
    stale = [ReportOutcome.STALE, State.RUNNING]
    attempts_and_numbers = [(fence, 0), (fence, 0), (fence, 2), (fence, 1), (fence - 1, 2), (fence, 2), (fence, 1)]
    items: list[list[object]] = [[id_of(1), each, n, bytes([n]), None, False] for each, n in attempts_and_numbers]
    assert d.execute(c.StepsAppend(items))[1] == [APPLIED, ALREADY, stale, APPLIED, stale, APPLIED, ALREADY]
    assert remember(d, fence, 2, b"a", b"b") == [ALREADY, APPLIED]
