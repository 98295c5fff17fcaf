"""Three whole brokers at random, ``tq/sim/scenario.py``: a story a seed.

A failure prints the seed. ``make sim KIND=cluster SEED=n RUNS=1`` plays it again, RUNS=m that and the ones behind it,
MINUTES=m as many as fit; ``tq verify`` does the same for people who have no sources.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tq.sim.scenario import Scenario
from tq.sim.scenario import play as play_story

SHORT_SEEDS = range(20)
"""Those with which ``tests.tools.mutants`` looks for planted bugs."""

pytestmark = pytest.mark.usefixtures("quiet")


def play(seed: int) -> Scenario:
    """Play and judge. What is wrong is raised with the seed."""
    try:
        return play_story(seed)
    except BaseException as error:
        error.add_note(f"make sim KIND=cluster SEED={seed} RUNS=1 plays it again")
        raise


@pytest.mark.timeout(1_800)  # of a machine that does other things
def test_short():
    stories = [play(seed) for seed in SHORT_SEEDS]
    faults: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    for story in stories:
        faults += story.faults.counts
        for actor in story.actors:
            errors += actor.errors
    assert set(faults) == set(stories[0].faults.kinds), "some trouble never came"
    assert errors["UNAVAILABLE"] > len(stories), "hardly anything was in flight when a leader was lost"
    assert sum(story.cluster.installations for story in stories) > 3, "hardly a node was brought back by a snapshot"
    assert sum(len(story.workload.ids) for story in stories) > 30 * len(stories), "little was submitted"
    assert sum(story.queues.seen["pauses"] for story in stories) > len(stories), "hardly a queue was paused"
    assert sum(story.queues.seen["created under a bound"] for story in stories) > len(stories), (
        "hardly a queue was bounded"
    )
    assert sum(story.queues.seen["started under a bound"] for story in stories) > len(stories), (
        "hardly a queue had a limit"
    )
    assert sum(story.schedules.runs for story in stories) > len(stories), "schedules hardly ran"
    taken = [line for story in stories for line in story.workload.recorder.lines if '"call": "take"' in line]
    assert len(taken) > len(stories), "hardly a task got results of others"
    assert sum(len(story.workload.promises) for story in stories) > len(stories), "functions hardly waited"
    assert sum(story.listener.events for story in stories) > 30 * len(stories), "little was heard"
    growers = [story.membership_changer for story in stories if story.membership_changer is not None]
    assert sum(grower.changes for grower in growers) > len(growers), "nodes hardly came and went"
    assert sum(len(story.cluster.leaders.by_term) for story in stories) > 2 * len(stories), "leaders hardly changed"


def test_a_seed_is_the_story():
    first, second = Scenario(4, 2_000), Scenario(4, 2_000)
    first.play()
    second.play()
    assert first.workload.recorder.lines == second.workload.recorder.lines
