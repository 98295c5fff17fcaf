"""``Context`` and ``current()``."""

import threading
from fractions import Fraction

import pytest

import tq
from tests.unit.worker.jobs import create_context
from tq import limits
from tq.errors import InvalidRequest, NotInHandler
from tq.worker.context import Context, current
from tq.worker.executors.invoke import invoke
from tq.worker.handlers import Handler


def test_id_is_a_uuid_string() -> None:
    context = create_context(7)
    assert context.id == "00000000-0000-0000-0000-000000000007"
    assert repr(context) == "<Context t 00000000-0000-0000-0000-000000000007 attempt 2 fence 1007>"


def test_wait_cancelled_returns_on_cancellation() -> None:
    context = create_context()
    waited = []
    thread = threading.Thread(target=lambda: waited.append(context.wait_cancelled(60)))
    thread.start()
    while context._cancel_event is None:
        pass
    context.cancel()
    thread.join(20)
    assert waited == [True]
    assert not context.lost


def test_wait_cancelled_returns_immediately_if_cancelled() -> None:
    context = create_context()
    context.cancel(lost=True)
    assert context.lost
    assert context.wait_cancelled(60)


def test_wait_cancelled_times_out() -> None:
    context = create_context()
    assert not context.wait_cancelled(0.001)
    assert not context.cancelled


@pytest.mark.parametrize("wrong", [-1, 1 << 54, float("nan"), float("inf"), "half", None])
def test_progress_must_be_a_number(wrong: object) -> None:
    context = create_context()
    with pytest.raises(InvalidRequest, match="done"):
        context.progress(wrong)  # type: ignore[arg-type]
    if wrong is not None:
        with pytest.raises(InvalidRequest, match="total"):
            context.progress(0, wrong)  # type: ignore[arg-type]
    assert context.latest_progress is None


def test_progress_keeps_the_latest_report() -> None:
    context = create_context()
    context.progress(1, 2, "x" * 300)
    assert context.latest_progress == (1, 2, "x" * limits.PROGRESS_NOTE_CHARS_MAX)
    context.progress(Fraction(3, 2))  # type: ignore[arg-type]
    assert context.latest_progress == (1.5, None, None)


def test_progress_note_is_valid_utf8() -> None:
    context = create_context()
    context.progress(1, 2, "reading caf\udce9.txt")
    assert context.latest_progress == (1, 2, "reading caf?.txt")
    with pytest.raises(InvalidRequest, match="done"):
        context.progress(Fraction(10**400))  # type: ignore[arg-type]


def test_current_raises_outside_a_handler() -> None:
    with pytest.raises(NotInHandler, match=r"current\(\)"):
        current()


def test_plain_thread_has_no_context() -> None:
    codes: list[str] = []

    def inspect_context() -> None:
        try:
            current()
        except NotInHandler as error:
            codes.append(error.code)

    def handler(payload: bytes, ctx: Context) -> None:
        thread = threading.Thread(target=inspect_context)
        thread.start()
        thread.join(20)

    invoke(Handler("t", handler, "thread", ""), b"", create_context())
    assert codes == ["NOT_IN_HANDLER"]


def test_current_is_exported_from_tq() -> None:
    assert (tq.current, tq.Context) == (current, Context)
