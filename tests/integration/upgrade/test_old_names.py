"""The old names of ``Context`` members forward to the current ones."""

from __future__ import annotations

import pytest

from tq.worker.context import Aside, Context, is_last, is_worker, waiting, working


@pytest.mark.filterwarnings("ignore:`.*` is deprecated:DeprecationWarning")
def test_old_context_names_share_state_with_current_names() -> None:
    context = Context(bytes(16), "t", "default", 1, 0, 1, None, {}, max_attempts=1)
    context.progress(1, 2)
    context.waits += 1

    assert isinstance(context.aside, Aside)
    assert context.word == context.aside.word == (1, 2, None)
    assert context.task_waits == 1
    assert context.take_submitted() == []
    assert (context.logged, context.memory, context.submitted, context.teller, context.undone) == (None,) * 5
    assert (context.aside.is_told, context.aside.logged, context.aside.waits) == (False, None, [])
    assert context.remembering() is context.step_log
    assert is_last(context)


def test_old_context_managers_work() -> None:
    with working(is_meant=lambda: True), waiting(endless_for=None):
        assert is_worker()
