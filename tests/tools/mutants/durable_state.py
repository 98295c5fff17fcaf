"""Mutations of the state machine's rules for signals, pauses, continue-as-new and log formats."""

from tests.tools.mutants.plant import Mutant, mutant_of
from tests.tools.mutants.suites import Scenarios, Suite, Tests

SUITES: tuple[Suite, ...] = (
    Tests(("tests/simulation/statemachine/test_model_everything.py",)),
    Scenarios("cluster", 1, 40),
)


def _state(name: str, *changes: tuple[str, str, str]) -> Mutant:
    return mutant_of("tq/statemachine/", name, changes)


MUTANTS = (
    _state(
        "a resent signal is delivered again",
        ("durable/signals.py", "    if earlier_response is not None:\n", "    if False:\n"),
    ),
    _state(
        "a completion leaves signals with a task to start unread",
        ("attempts/report.py", "signals.forward_unread(ctx, task)", "pass"),
    ),
    _state(
        "the newest signal is received first",
        (
            "durable/mailbox.py",
            "message._replace(number=summary.last_number)",
            "message._replace(number=1_000_000 - summary.last_number)",
        ),
    ),
    _state(
        "a signal that overtakes the suspension does not wake the task",
        ("durable/suspend.py", "is_due |= any(mailbox.peek(", "is_due |= False and any(mailbox.peek("),
    ),
    _state(
        "continue-as-new deletes the unread signals",
        (
            "durable/continue_as_new.py",
            "    suspend.clear(ctx, task)\n",
            "    suspend.clear(ctx, task)\n    step_log.mailbox.delete(ctx, task.id)\n",
        ),
    ),
    _state(
        "a signal wakes a paused task",
        (
            "durable/signals.py",
            "    if message.name in suspension_record",
            '    if task.state.name == "WAITING" and task.fence or message.name in suspension_record',
        ),
    ),
    _state(
        "a resolution is not stored", ("durable/pause.py", "    if action is not Action.RETRY:\n", "    if False:\n")
    ),
    _state(
        "a deferred resolution is dropped",
        ("durable/pause.py", "if previous is not None and previous.deferred is not None:", "if False:"),
    ),
)
