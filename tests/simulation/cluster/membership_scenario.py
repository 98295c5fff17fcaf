"""A random scenario in which the members of a Raft group change."""

from tests.simulation.cluster.group_scenario import GroupScenario

SCENARIO_MS = 3_000
SCENARIO_READY_MS = 500  # Short enough for several membership changes in each scenario


def grow(seed: int) -> None:
    scenario = GroupScenario(seed, size=(1, 3, 1, 5)[seed % 4], ready_ms=SCENARIO_READY_MS)
    try:
        scenario.grow(SCENARIO_MS)
    except BaseException as error:
        error.add_note(f"make sim KIND=growth SEED={seed} RUNS=1 plays it again")
        raise
