"""Tests for copying a step log in slices when a task is run again."""

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq.model import cbor, step_record
from tq.model.divergence import FIRST_DURABLE_KIND
from tq.model.enums import Feature
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_copy, step_log
from tq.statemachine.log_formats import FORMAT
from tq.store import keys
from tq.store.tables import Table

ROWS = [b"row %d" % number for number in range(6)]


@pytest.fixture(autouse=True)
def two_records_per_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_copy, "SLICE_BYTES", 2 * step_log.RECORD_COST_BYTES)


def rerun(rows: list[bytes], numbers: list[int], format_: int = FORMAT) -> Driver:
    """Complete task 1 with these records, and run it again as task 2."""
    d = Driver(format_=format_)
    d.open_session(types=("echo", *Feature))
    d.submit(1)
    ((id, fence),) = d.claim()
    d.execute(c.StepsAppend([[id, fence, number, row, None, False] for number, row in enumerate(rows)]))
    d.complete(id, fence)
    d.execute(c.RunAgain(id_of(2), id, numbers))
    return d


def read_rows(d: Driver, n: int = 2) -> list[bytes]:
    return [row for _time_ms, row in step_log.read(d.txn, id_of(n), b"")[0] or []]


def count_stored(d: Driver) -> int:
    return len(d.txn.scan(Table.HISTORY, keys.step_log_row(id_of(2), 0), keys.undo(id_of(2), 0), 99))


def copy_slice(d: Driver) -> bool:
    d.now_ms += 1
    return bool(d.advance(Timer.STEP_COPY))


def test_history_is_complete_while_it_is_copied() -> None:
    d = rerun(ROWS, [0, 1, 3, 4, 5])
    ((id, fence),) = d.claim()
    d.execute(c.StepsAppend([[id, fence, 5, b"new", None, False]]))
    expected = [*ROWS[:2], *ROWS[3:], b"new"]
    for stored_count in (3, 5, 6):
        assert (read_rows(d), count_stored(d)) == (expected, stored_count)
        assert copy_slice(d) == (stored_count < 6)
    assert step_log.read_header_of(d.txn, id).size_bytes == sum(map(len, expected))


def test_purging_the_source_finishes_the_copy() -> None:
    d = rerun(ROWS, list(range(6)))
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert (read_rows(d), count_stored(d), copy_slice(d)) == (ROWS, 6, False)


def test_purging_the_successor_ends_the_copy() -> None:
    d = rerun(ROWS, list(range(6)))
    d.execute(c.Cancel([id_of(2)], 0))
    d.execute(c.Purge(d.new_operation_id(), [id_of(2), id_of(1)]))
    assert (count_stored(d), copy_slice(d), d.txn.scan(Table.KEYS, b"v", b"w", 9)) == (0, False, [])


def test_successor_can_be_run_again_during_its_copy() -> None:
    d = rerun(ROWS, list(range(6)))
    d.execute(c.Cancel([id_of(2)], 0))
    d.execute(c.RunAgain(id_of(3), id_of(2), list(range(6))))
    assert read_rows(d, 3) == ROWS


def test_older_format_copies_everything_immediately() -> None:
    assert count_stored(rerun(ROWS, list(range(6)), format_=4)) == 6


def test_durable_history_keeps_its_row_numbers() -> None:
    start = cbor.dumps([FIRST_DURABLE_KIND, b"", "", 0])
    d = rerun([start, *ROWS[1:]], [0, 1, 4])
    filler = step_record.encode_passed([])
    assert read_rows(d) == [start, ROWS[1], filler, filler, ROWS[4]]
