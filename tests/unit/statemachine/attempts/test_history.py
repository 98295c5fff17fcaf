"""A task's attempt history is limited in rows and bytes, and older attempts are only counted."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.statemachine.driver import Driver
from tq import limits
from tq.model.enums import Outcome, ReportOutcome
from tq.statemachine import commands as c
from tq.statemachine.attempts import history
from tq.statemachine.attempts.history import TRUNCATION_MARK, pack_error, unpack_error
from tq.statemachine.attempts.history import truncate_error as cut_error
from tq.store.tables import Table


def test_old_history_rows_become_a_count() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    for _ in range(limits.HISTORY_ROWS_MAX + 5):
        last = d.claim()[0]
        d.report(*last, Outcome.RELEASE)
    view = d.view(1)
    assert len(view["history"]) == d.txn.count(Table.HISTORY) == limits.HISTORY_ROWS_MAX
    assert view["history_dropped"] == 5
    assert view["history"][-1]["fence"] == last[1]
    assert d.report(*last, Outcome.RELEASE) == 1
    d.fail(*d.claim()[0], permanent=True)
    d.execute(c.Purge(d.new_operation_id(), [view["id"]]))
    assert d.txn.count(Table.HISTORY) == 0


def test_history_row_records_worker_time_and_cause() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    started_ms, d.now_ms = d.now_ms, d.now_ms + 40
    d.fail(id, fence, error=["ValueError", "no", "Traceback ..."])
    assert d.view(1)["history"] == [
        {
            "outcome": "failed",
            "fence": fence,
            "attempt": 1,
            "started_ms": started_ms,
            "ended_ms": d.now_ms,
            "worker": "worker",
            "error": ["ValueError", "no", "Traceback ..."],
            "times": 1,
        }
    ]


def test_successful_first_attempt_writes_no_row() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    d.now_ms += 5
    d.complete(id, fence)
    assert d.txn.count(Table.HISTORY) == 0
    (row,) = d.view(1)["history"]
    assert (row["outcome"], row["fence"], row["worker"]) == (history.COMPLETED, fence, "worker")
    assert row["ended_ms"] - row["started_ms"] == 5


texts = st.text(alphabet=st.sampled_from("a\u00e9\U0001f600"), max_size=10) | st.builds(
    lambda n, letter: letter * n, st.integers(0, 80_000), st.sampled_from("a\u00e9\U0001f600")
)


@given(st.lists(texts, min_size=3, max_size=3))
def test_long_error_is_truncated_with_a_marker(error: list[str]) -> None:
    cut = cut_error(error)
    assert sum(len(text.encode()) for text in cut) <= limits.ERROR_TEXT_BYTES_MAX
    if sum(len(text.encode()) for text in error) * 4 <= limits.ERROR_TEXT_BYTES_MAX:
        assert cut == error
    for before, after in zip(error, cut, strict=True):
        assert after == before or TRUNCATION_MARK in after
    assert cut[0] == error[0] or error[0].startswith(cut[0].removesuffix(TRUNCATION_MARK))
    assert cut[2] == error[2] or error[2].endswith(cut[2].removeprefix(TRUNCATION_MARK))


def test_truncation_keeps_relevant_frames() -> None:
    traceback = "x" * limits.ERROR_TEXT_BYTES_MAX + "\nZeroDivisionError: division by zero"
    assert cut_error(["ZeroDivisionError", "division by zero", traceback])[2].endswith("division by zero")


def test_large_error_is_truncated_when_stored() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    d.fail(*d.claim()[0], error=["E", "m", "t" * 200_000])
    assert sum(map(len, d.view(1)["error"])) <= limits.ERROR_TEXT_BYTES_MAX


@given(st.lists(texts, min_size=3, max_size=3))
def test_error_message_uses_remaining_space(error: list[str]) -> None:
    """The error must fit before it reaches the log, because older nodes would truncate it differently."""
    sizes = [len(text.encode()) for text in error]
    written = pack_error(error)
    assert cut_error(written)[1] == written[1]
    if sum(sizes) <= limits.ERROR_TEXT_BYTES_MAX - 100 and sizes[0] <= 1_024:
        assert cut_error(written) == written
    kind, message, traceback = unpack_error(cut_error(written))
    assert sum(len(text.encode()) for text in (kind, message, traceback)) <= limits.ERROR_TEXT_BYTES_MAX
    if sizes[0] <= 1_024 and sum(sizes) <= limits.ERROR_TEXT_BYTES_MAX - 100:
        assert [kind, message, traceback] == error
    assert len(message.encode()) >= min(sizes[1], limits.ERROR_TEXT_BYTES_MAX // 4 - 10)


def test_long_error_message_is_stored_in_full() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    error = ["E", "e" * 60_000, "frames"]
    d.fail(id, fence, error=error)
    view = d.view(1)
    assert view["error"] == view["history"][0]["error"] == error
    assert d.fail(id, fence, error=error) == ReportOutcome.ALREADY
    assert d.fail(id, fence, error=["E", "e" * 60_000 + "!", "frames"]) == [ReportOutcome.STALE, 1]


@pytest.mark.parametrize("change", ["failed", "released"])
def test_history_survives_completion(change: str) -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    if change == "failed":
        d.report(*d.claim()[0], Outcome.FAIL, [["E", "m", "t"], False, 0])
        d.advance(c.Timer.DUE)
    else:
        d.report(*d.claim()[0], Outcome.RELEASE)
    d.complete(*d.claim()[0])
    assert [row["outcome"] for row in d.view(1)["history"]] == [change, "completed"]
