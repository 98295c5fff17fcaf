"""Every rule of an old format is confined to the state machine, and a golden log fails if it changes."""

import pytest

from tests.integration.upgrade import gates, golden_logs
from tests.integration.upgrade.gates import CONSTANTS, SOURCE
from tq.statemachine.log_formats import OLDEST_LIVE

UNPINNED = {
    "durable/cancelled_children._may_have_list:OWNERSHIP_FORMAT",
    "hooks/declarations._remaining_versions:HIDDEN_HOOKS_FORMAT",
    "tasks/retention._purge_in_bulk:KEYED_PROMISES_FORMAT",
    "tasks/duplicates._repeats:GROUP_MIRRORS_FORMAT",
    "tasks/transitions.release_inputs:HOOK_INPUTS_FORMAT",
}
"""The gates on which no known log depends. They stay, because there is no proof that they have no effect."""
ADVICE = "record a log with `python -m tests.integration.upgrade.record_logs rules TESTS`"


def test_only_the_state_machine_uses_the_old_rules() -> None:
    outside = [path for path in SOURCE.parent.rglob("*.py") if not path.is_relative_to(SOURCE)]
    assert [path for path in outside if "replay_only" in path.read_text("utf-8")] == []


def test_no_live_format_has_an_old_rule() -> None:
    assert max(CONSTANTS.values()) <= OLDEST_LIVE


@pytest.mark.parametrize("constant", CONSTANTS)
def test_golden_log_fails_if_a_rule_starts_in_another_format(constant: str) -> None:
    logs = golden_logs.load_rule_logs(constant)
    for format_ in (1, CONSTANTS[constant] - 1, CONSTANTS[constant] + 1):
        assert gates.rejects_value(constant, format_, logs), f"no log fails if {constant} is {format_}: {ADVICE}"


@pytest.mark.parametrize("constant", CONSTANTS)
def test_golden_log_fails_if_a_gate_is_removed(constant: str) -> None:
    logs = golden_logs.load_rule_logs(constant)
    unpinned = [gate for gate in gates.find_gates() if gate.constant == constant and not gates.is_pinned(gate, logs)]
    assert sorted(map(str, unpinned)) == sorted(name for name in UNPINNED if name.endswith(f":{constant}")), ADVICE
