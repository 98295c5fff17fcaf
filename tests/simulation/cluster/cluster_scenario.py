"""A random scenario for three complete brokers."""

from tq.sim.scenario import Scenario
from tq.sim.scenario import play as play_scenario


def play(seed: int) -> Scenario:
    """Run and check one seed. A failure reports the seed."""
    try:
        return play_scenario(seed)
    except BaseException as error:
        error.add_note(f"make sim KIND=cluster SEED={seed} RUNS=1 plays it again")
        raise
