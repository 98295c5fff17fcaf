"""A random scenario for a Raft group with fixed members."""

from tests.simulation.cluster.group_scenario import GroupScenario

SCENARIO_MS = 3_000


def play(seed: int) -> GroupScenario:
    scenario = GroupScenario(seed)
    try:
        scenario.play(SCENARIO_MS)
    except BaseException as error:
        error.add_note(
            f"seed {seed}: make sim KIND=group SEED={seed} RUNS=1 reproduces it. The last faults were:\n"
            + "\n".join(scenario.log[-30:])
        )
        raise
    return scenario
