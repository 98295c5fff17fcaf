"""Encoding and decoding of step records."""

import pytest

from tq.model import cbor, step_record
from tq.model.step_record import Kind, StepRecord

KEY = bytes(range(16))

ROWS = [
    (
        step_record.encode_result(KEY, "charge", 12, "application/json", b"1"),
        StepRecord(Kind.RESULT, KEY, "charge", 12, "application/json", b"1"),
    ),
    (
        step_record.encode_error(KEY, "charge", 12, ["Declined", "no", ""], [1]),
        StepRecord(Kind.ERROR, KEY, "charge", 12, error=["Declined", "no", ""], raises=[1]),
    ),
    (step_record.encode_begun(KEY, "charge", KEY), StepRecord(Kind.BEGUN, KEY, "charge", ids=[KEY])),
    (step_record.encode_sleep(KEY, 5, None), StepRecord(Kind.SLEEP, KEY, "sleep", for_ms=5)),
    (step_record.encode_tasks(KEY, "add", [KEY], None, 7), StepRecord(Kind.TASKS, KEY, "add", ids=[KEY], until_ms=7)),
    (
        step_record.encode_tasks(KEY, "add", [KEY], has_failed=True),
        StepRecord(Kind.TASKS, KEY, "add", ids=[KEY], has_failed=True),
    ),
    (
        step_record.encode_tasks(KEY, "add", [KEY], is_open=True),
        StepRecord(Kind.TASKS, KEY, "add", ids=[KEY], is_open=True),
    ),
    (step_record.encode_begun(KEY, "book", KEY, b"of"), StepRecord(Kind.BEGUN, KEY, "book", ids=[KEY], part_of=b"of")),
    (step_record.encode_cut(KEY, "charge", 3), StepRecord(Kind.CUT, KEY, "charge", 3)),
    (step_record.encode_passed([KEY]), StepRecord(Kind.PASSED, b"", "", keys=[KEY])),
]


@pytest.mark.parametrize(("row", "step"), ROWS, ids=range(len(ROWS)))
def test_record_survives_a_round_trip(row: bytes, step: StepRecord) -> None:
    assert step_record.decode(row) == step


def test_unknown_trailing_fields_are_ignored() -> None:
    row = cbor.dumps([*cbor.loads(step_record.encode_cut(KEY, "charge", 3)), "more"])
    assert step_record.decode(row) == StepRecord(Kind.CUT, KEY, "charge", 3)


@pytest.mark.parametrize("row", [b"", b"\x80", b"\x01", cbor.dumps([99, KEY, "", 0]), cbor.dumps([0])])
def test_invalid_row_is_rejected(row: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        step_record.decode(row)


def test_ends_ms_is_absolute_or_relative_to_the_row() -> None:
    assert step_record.decode(step_record.encode_sleep(KEY, 5, None)).ends_ms(100) == 105
    assert step_record.decode(step_record.encode_sleep(KEY, None, 300)).ends_ms(100) == 300
    assert step_record.decode(step_record.encode_tasks(KEY, "add", [])).ends_ms(100) is None


def test_rows_finished_before_excludes_open_steps() -> None:
    a, b, book, undo, wait, f = (bytes([n]) * 16 for n in range(1, 7))
    rows = [
        step_record.encode_result(a, "a", 1, "", None),
        step_record.encode_begun(b, "b", KEY),
        step_record.encode_begun(undo, "book", KEY, book),
        step_record.encode_tasks(book, "book", [KEY], is_open=True),
        step_record.encode_tasks(wait, "wait", [KEY], is_open=True),
        step_record.encode_passed([KEY]),
        step_record.encode_sleep(KEY, 5, None),
        step_record.encode_result(book, "book", 1, "", None),
        step_record.encode_result(b, "b", 1, "", None),
        step_record.encode_tasks(wait, "wait", [KEY]),
        step_record.encode_result(f, "f", 1, "", None),
    ]
    read = [step_record.decode(row) for row in rows]
    before = {
        name: step_record.rows_finished_before(read, key)
        for name, key in {"a": a, "b": b, "sleep": KEY, "f": f}.items()
    }
    assert before == {"a": [], "b": [0], "sleep": [0, 5], "f": list(range(10))}
    assert step_record.rows_finished_before(read[:8], b"none") is None
    assert step_record.rows_finished_before([*read[:8], read[10]], f) == [0, 2, 3, 5, 6, 7], "b and wait are still open"


def test_rows_finished_before_keeps_a_cut_with_its_error() -> None:
    a, b, c = (bytes([n]) * 16 for n in range(1, 4))
    rows = [
        step_record.encode_cut(a, "a", 1),
        step_record.encode_error(b, "b", 1, ["Declined", "no", ""], []),
        step_record.encode_result(c, "c", 1, "", None),
    ]
    read = [step_record.decode(row) for row in rows]
    assert [step_record.rows_finished_before(read, key) for key in (a, b, c)] == [[], [], [0, 1]]
