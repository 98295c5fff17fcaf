"""Decoding of step history rows."""

from tq.client.ids import to_text
from tq.client.operations.steps import StepInfo, decode_step_info, merge_by_key
from tq.model import step_record

UNDO, TASK = bytes(15) + b"u", bytes(15) + b"t"
A, B, C, D = (bytes(15) + name for name in (b"a", b"b", b"c", b"d"))


def test_start_and_result_merge_into_one_step() -> None:
    rows = [
        (1_000, step_record.encode_begun(A, "charge", UNDO)),
        (2_000, step_record.encode_sleep(B, 5_000, None)),
        (3_500, step_record.encode_result(A, "charge", 2_000, "application/json", b"1")),
        (4_000, step_record.encode_error(C, "send", 500, ["Away", "no mail", "Traceback"], None)),
        (5_000, step_record.encode_tasks(D, "delivered", [TASK], 60_000)),
        (9_000, step_record.encode_cut(D, "delivered", 4_000)),
        (9_000, step_record.encode_passed([C])),
    ]
    entries = [info for time_ms, row in rows if (info := decode_step_info(time_ms, row)) is not None]
    assert merge_by_key(entries) == [
        StepInfo(A.hex(), "step", "charge", 1.5, 3.5, "completed", b"1", "application/json", undo=to_text(UNDO)),
        StepInfo(B.hex(), "sleep", "sleep", 2.0, 7.0),
        StepInfo(C.hex(), "step", "send", 3.5, 4.0, "failed", error=("Away", "no mail", "Traceback")),
        StepInfo(D.hex(), "task", "delivered", 5.0, 9.0, "cut_off", tasks=(to_text(TASK),)),
    ]
    assert merge_by_key(merge_by_key(entries)) == merge_by_key(entries)


def test_wait_keeps_its_first_start_time() -> None:
    rows = [
        (5_000, step_record.encode_tasks(D, "allowed", [TASK])),
        (99_000, step_record.encode_result(D, "allowed", 10, "", None)),
    ]
    entries = [info for time_ms, row in rows if (info := decode_step_info(time_ms, row)) is not None]
    assert merge_by_key(entries) == [
        StepInfo(D.hex(), "task", "allowed", 5.0, 99.0, "completed", tasks=(to_text(TASK),))
    ]


def test_rows_of_a_newer_version_are_skipped() -> None:
    assert decode_step_info(1, b"\x84\x18\x63\x40\x61x\x00") is None
