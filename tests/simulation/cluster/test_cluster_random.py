"""Random scenarios for three complete brokers (see ``tq/sim/scenario.py``).

A failure prints its seed. ``make sim KIND=cluster SEED=n RUNS=1`` reproduces it. RUNS=m runs m consecutive seeds, and
MINUTES=m runs for m minutes. ``tq verify`` does the same without a source checkout.
"""

import os
from collections import Counter

import pytest

from tests.simulation.cluster.cluster_scenario import play
from tq import limits
from tq.model import cbor
from tq.sim.checkers.ledgers import RESOLUTION, RUN, SIGNAL
from tq.sim.scenario import Scenario
from tq.sim.scenario import play as play_scenario
from tq.statemachine.commands import Op

SHORT_SEEDS = range(20 if os.environ.get("TQ_LONG") else 12)
SPECIAL_COMMANDS = {
    Op.DEPENDENTS_STEP: {"DEPENDENTS_SLICE": 1},  # Otherwise, a task needs more than 1,000 dependents.
    Op.NAMES_FORGET: {"NAMES_MAX": 10},  # Otherwise, a cluster needs more than 32,000 queues or task types.
}
"""The commands that an ordinary scenario cannot reach, with the limits that do."""
UNUSED_COMMANDS = {Op.JOB_START, Op.FORMAT_UPGRADE}
"""The commands that no leader proposes. The first is only replayed, and the second needs a newer format."""
CHECKED_CASES = (
    "rate",
    "quota",
    "concurrency",
    "step",
    "prepaid",
    "correction",
    "pause",
    "batched result",
    "halving",
    "hook",
    "prefetched",
    "fenced value",
    "repeated record",
    "value read",
    "filled",
)

pytestmark = pytest.mark.usefixtures("quiet")


def committed_commands(scenario: Scenario) -> set[Op]:
    entries = [entry.data for entry in scenario.cluster.committed.entries.values() if entry.data]
    commands = [command for data in entries for command in cbor.loads_entry(data)[2]]
    commands += [command[-1] for command in commands if command[0] == Op.AUDITED]
    return {Op(command[0]) for command in commands}


@pytest.mark.timeout(1_800)  # Allow for a busy machine
def test_short():
    scenarios = [play(seed) for seed in SHORT_SEEDS]
    faults: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    for scenario in scenarios:
        faults += scenario.faults.counts
        for actor in scenario.actors:
            errors += actor.errors
    assert set(faults) == set(scenarios[0].faults.kinds), "some kinds of fault were never injected"
    assert errors["UNAVAILABLE"] > len(scenarios), "too few requests were in flight when a leader failed"
    assert sum(scenario.cluster.installations for scenario in scenarios) > 3, "too few snapshots were installed"
    assert sum(len(scenario.workload.ids) for scenario in scenarios) > 30 * len(scenarios), (
        "too few tasks were submitted"
    )
    assert sum(scenario.queues.seen["pauses"] for scenario in scenarios) > len(scenarios), "too few queues were paused"
    assert sum(scenario.queues.seen["created under a bound"] for scenario in scenarios) > len(scenarios), (
        "too few tasks were created under a length limit"
    )
    assert sum(scenario.queues.seen["started under a bound"] for scenario in scenarios) > len(scenarios), (
        "too few tasks started under a limit"
    )
    assert sum(scenario.schedules.runs for scenario in scenarios) > len(scenarios), "too few scheduled runs"
    taken = [line for scenario in scenarios for line in scenario.workload.recorder.lines if '"call": "take"' in line]
    assert len(taken) > len(scenarios), "too few tasks received results of their parents"
    assert sum(len(scenario.workload.promises) for scenario in scenarios) > len(scenarios), "too few promises"
    assert sum(scenario.listener.events for scenario in scenarios) > 30 * len(scenarios), "too few events were received"
    changers = [scenario.membership_changer for scenario in scenarios if scenario.membership_changer is not None]
    assert sum(changer.changes for changer in changers) > len(changers), "too few membership changes"
    assert sum(len(scenario.cluster.leaders.by_term) for scenario in scenarios) > 2 * len(scenarios), (
        "too few leader changes"
    )
    ledger = [entry for scenario in scenarios for account in scenario.accounts for entry in account.ledger]
    for kind in (SIGNAL, RESOLUTION, RUN):
        assert sum(entry.startswith(kind) for entry in ledger) > len(scenarios), f"too few ledger entries: {kind}"
    checkers = [
        checker
        for run in scenarios
        for checker in (run.named_limits, run.manifests, run.batches, run.hooks, run.values)
    ]
    checked = sum((checker.seen for checker in checkers), Counter())
    assert [case for case in CHECKED_CASES if not checked[case]] == [], f"some cases were never checked: {checked}"
    missing = set(Op).difference(SPECIAL_COMMANDS, UNUSED_COMMANDS, *map(committed_commands, scenarios))
    assert not missing, "add requests for these commands to tq/sim/workload/"


@pytest.mark.parametrize("op", SPECIAL_COMMANDS, ids=lambda op: op.name)
def test_special_command_is_simulated(op: Op, monkeypatch: pytest.MonkeyPatch):
    for name, value in SPECIAL_COMMANDS[op].items():
        monkeypatch.setattr(limits, name, value)
    assert op in committed_commands(play_scenario(4, 2_000))


def test_same_seed_gives_same_run():
    first, second = Scenario(4, 2_000), Scenario(4, 2_000)
    first.play()
    second.play()
    assert first.workload.recorder.lines == second.workload.recorder.lines
