"""The forms on a durable task's page."""

import pytest

from tests.unit.web.ui.task_page import page
from tq.client.task_records import DivergenceInfo


@pytest.mark.parametrize("operation", ["resolve_task", "signal_task"])
def test_form_is_shown_only_with_its_permission(operation: str) -> None:
    divergence = DivergenceInfo(1, "charge", ("pay",), "blocked")
    shown = page(permitted={operation}, durable_status="paused", divergence=divergence)
    assert ("/do/resolve_task" in shown, "/signal/" in shown) == (
        operation == "resolve_task",
        operation == "signal_task",
    )


@pytest.mark.parametrize(
    ("recorded", "may_repeat", "count"), [("check", (), 0), ("check", ("pay",), 1), ("pay", ("pay",), 2)]
)
def test_actions_that_may_repeat_a_step_ask_for_confirmation(
    recorded: str, may_repeat: tuple[str, ...], count: int
) -> None:
    divergence = DivergenceInfo(1, recorded, ("pay",), "blocked", may_repeat=may_repeat)
    shown = page(permitted={"resolve_task"}, durable_status="paused", divergence=divergence)
    assert shown.count('name="allow_repeat"') == count


def test_page_links_to_the_awaiting_task() -> None:
    parent = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91"
    assert f'/tasks/{parent}"' in page(awaited_by=(parent,))


def test_pause_at_an_error_offers_only_another_try() -> None:
    divergence = DivergenceInfo(1, "charge", (), "error", message="`charge` raised NameError at shop.py:7")
    shown = page(permitted={"resolve_task"}, durable_status="paused", reason="diverged", divergence=divergence)
    assert (shown.count("/do/resolve_task"), "NameError at shop.py:7" in shown, "matches" in shown) == (1, True, False)


def test_page_does_not_advise_a_fallback_worker_that_is_connected() -> None:
    connected = {"fallback_workers": ["kept"]}
    divergence = DivergenceInfo(1, "charge", ("pay",), "blocked")
    without, untried, failed = [
        page(facts=facts, durable_status="paused", divergence=divergence)
        for facts in ({}, connected, connected | {"fallback_mismatch": ["kept", "it calls <ship>"]})
    ]
    assert ["--fallback" in shown for shown in (without, untried, failed)] == [True, False, False]
    assert "kept is connected" in untried
    assert "kept could not continue the task: it calls &lt;ship&gt;" in failed
