"""Mutation testing: applies each mutation to a copy of the source and checks that a test catches it.

Run it with ``make mutants``. ``caught.json`` records a test for each mutation. That test must pass without the mutation
and fail with it. The exit status is 1 if a mutation survives.

``--search`` looks for another test if a mutation has no record or survives its recorded test, and records that one. It
tries the changed files' unit tests, and then the mutation's suites. A mutation that survives those reveals a gap in the
tests.

``--quick`` checks the selection of ``make test`` instead. A mutation then counts as a survivor only if the quick tests
of its package miss it and a test in ``costly_tests.txt`` catches it. ``make test-costs`` returns that test to the quick
suite.

A missing test, an import error or a crash of pytest aborts the run instead of counting as a catch.
"""

import argparse
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from tests.support.suites import COSTLY_TESTS_FILE, function_id
from tests.tools.mutants.catalog import MUTANTS, RANDOM_SUITE, all_suites, unit_suites
from tests.tools.mutants.plant import Mutant, planted
from tests.tools.mutants.suites import Failure, Suite, read_caught, require_passing, single_test, sources, write_caught


def run(copy: Path, mutants: list[Mutant], caught: dict[str, str], mode: str = "recorded") -> list[str]:
    """Try each mutation, and return the names of the survivors. New catches are added to ``caught``."""
    costly = COSTLY_TESTS_FILE.read_text("utf-8").splitlines()
    passing = {caught[mutant.name] for mutant in mutants if mutant.name in caught and mode != "random"}
    print(f"running {len(passing)} recorded tests without a mutation", flush=True)
    require_passing(copy, passing)
    survivors = []
    for number, mutant in enumerate(mutants, 1):
        print(f"{number}/{len(mutants)} {mutant.name}", flush=True)
        began_s = time.monotonic()
        suites = select_suites(copy, mutant, caught.get(mutant.name), mode, costly)
        with planted(copy, mutant.name, mutant.changes):
            failure = find_failure(suites, copy)
        if failure:
            require_passing(copy, {failure.by} - passing)
            passing.add(failure.by)
            caught[mutant.name] = failure.by
        outcome = f"{failure.by}: {failure.why}" if failure else "NOT CAUGHT"
        print(f"    {outcome} ({time.monotonic() - began_s:.0f} s)", flush=True)
        needs_costly_test = failure is not None and function_id(failure.by) in costly
        if needs_costly_test if mode == "quick" else failure is None:
            survivors.append(mutant.name)
    return survivors


def select_suites(copy: Path, mutant: Mutant, by: str | None, mode: str, costly: list[str]) -> Iterable[Suite]:
    match mode:
        case "search":
            return all_suites(copy, mutant, by)
        case "quick":
            return unit_suites(mutant, by, costly)
        case "random":
            return [MUTANTS[mutant][RANDOM_SUITE]]
        case _:
            return [single_test(by)] if by else []


def find_failure(suites: Iterable[Suite], copy: Path) -> Failure | None:
    return next((failure for suite in suites if (failure := suite.run(copy))), None)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants", description=__doc__)
    parser.add_argument("--only", default="", help="run only mutations whose name contains this text")
    modes = parser.add_mutually_exclusive_group()
    for mode, purpose in (
        ("search", "find and record a test for each mutation that needs one"),
        ("random", "use only the randomized suites; takes hours"),
        ("quick", "find mutations that only a costly unit test catches"),
    ):
        modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, default="recorded", help=purpose)
    options = parser.parse_args()
    chosen = [mutant for mutant in MUTANTS if options.only in mutant.name]
    if not chosen:
        parser.error(f"no mutation has {options.only!r} in its name")
    names = {mutant.name for mutant in MUTANTS}
    caught = {name: by for name, by in read_caught().items() if name in names}
    try:
        with sources() as copy:
            survivors = run(copy, chosen, caught, options.mode)
    finally:
        if options.mode in ("search", "quick"):  # An interrupted search keeps what it has found.
            write_caught(caught)
    print(f"{len(survivors)} of {len(chosen)} mutations survived")
    for name in survivors:
        print(f"survived: {name}")
    if survivors and options.mode == "recorded":
        print("Run `make mutants SEARCH=1 ONLY='NAME'` to find another test that catches a mutation, or write one.")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
