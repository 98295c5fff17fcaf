"""Random programs have the effects that ordinary Python gives them if it retries each step in place."""

import os

import pytest

from tests.unit.durable.block_programs.execution import DurableRun, run_reference
from tests.unit.durable.block_programs.generator import RUNTIMES, Generator

pytestmark = pytest.mark.slow
FIRST_SEED = int(os.environ.get("TQ_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + (600 if os.environ.get("TQ_LONG") else 36))


def by_branch(effects):
    """Return the effects that must be in order: those of each branch and of the branches that have started it."""
    branches = {label.partition("/")[0] for label in effects}
    return {
        branch: [label for label in effects if f"{branch}.".startswith(label.partition("/")[0] + ".")]
        for branch in branches
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_program_matches_ordinary_python(seed):
    runtime = RUNTIMES[seed % len(RUNTIMES)]
    program = Generator(seed, has_branches=runtime != "def").program
    print(program.source(runtime), {name: value for name, value in vars(program).items() if name != "lines"}, sep="\n")
    expected, run = run_reference(program), DurableRun(program, runtime, seed)
    actual = run.run()
    assert (actual.state, by_branch(actual.effects)) == (expected.state, by_branch(expected.effects))
    assert {label for label, ids in run.step_ids.items() if len(ids) > 1} == set()
