"""Mutation testing: applies each mutation to a copy of the source and checks that a test catches it.

Run it with ``make mutants``. ``caught.json`` lists the test that last caught each mutation. That test runs first, which
takes seconds. If it passes, the changed files' unit tests run, and then the mutation's suites, until one fails. The
exit status is 1 if a mutation survives, which means that the tests have a gap.

``--quick`` checks the selection of ``make test`` instead. A mutation then counts as a survivor only if the quick tests
of its package miss it and a test in ``costly_tests.txt`` catches it. ``make test-costs`` returns that test to the quick
suite.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.support.suites import COSTLY_TESTS_FILE, function_id
from tests.tools.mutants import cluster, durable_state, raft, steps
from tests.tools.mutants.plant import Mutant, plant
from tests.tools.mutants.suites import CAUGHT, Failure, Suite, Tests, read_caught, single_test, sources

MUTANTS: dict[Mutant, tuple[Suite, ...]] = {
    **dict.fromkeys(raft.MUTANTS, raft.SUITES),
    **dict.fromkeys(cluster.MUTANTS, cluster.SUITES),
    **dict.fromkeys(steps.MUTANTS, steps.SUITES),
    **dict.fromkeys(durable_state.MUTANTS, durable_state.SUITES),
}
RANDOM_SUITE = 1
"""The index of the randomized suite in a mutation's suites."""
PACKAGE_TESTS = {
    "app": ["tests/unit/app/durable/"],
    "statemachine": ["tests/unit/statemachine/", "tests/simulation/statemachine/test_scripts.py"],
    "worker": ["tests/unit/worker/durable/", "tests/unit/app/durable/"],
}
"""The tests for the mutations in a package, if they are not its directory in ``tests/unit/``."""


def suites(copy: Path, mutant: Mutant, by: str | None) -> Iterator[Suite]:
    """Yield the suites for a mutation in the order in which to try them."""
    if by:
        yield single_test(by)
    for path in dict.fromkeys([change.path for change in mutant.changes]):
        package, _, name = path.removeprefix("tq/").rpartition("/")
        own = f"tests/unit/{package}/test_{name}"
        if (copy / own).exists():
            yield Tests((own,))
    yield from MUTANTS[mutant]


def unit_suites(mutant: Mutant, by: str | None, costly: list[str]) -> Iterator[Suite]:
    """Yield the quick tests of a mutation's packages, and then the tests that were too costly to be among them."""
    if by and by.startswith("tests/unit/") and function_id(by) not in costly:
        yield Tests(("--suite=quick", by))
    packages = {change.path.split("/")[1] for change in mutant.changes}
    paths = tuple(
        path for package in sorted(packages) for path in PACKAGE_TESTS.get(package, [f"tests/unit/{package}/"])
    )
    yield Tests(("--suite=quick", *paths))
    yield Tests(("--suite=unit", "-m", "not (slow or hypothesis)", *paths))


def find_failure(copy: Path, mutant: Mutant, tried: Iterable[Suite]) -> Failure | None:
    """Apply a mutation, return the first failure or None, and restore the source."""
    before = plant(copy, mutant.name, mutant.changes)
    try:
        return next((failure for suite in tried if (failure := suite.run(copy)) is not None), None)
    finally:
        for file, text in before.items():
            file.write_text(text)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants", description=__doc__)
    parser.add_argument("--only", help="run only mutations whose name contains this text")
    parser.add_argument(
        "--minutes", type=float, default=float("inf"), help="start no further mutation after this many minutes"
    )
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--random", action="store_true", help="use only the randomized suites; takes hours")
    modes.add_argument("--quick", action="store_true", help="find mutations that only a costly unit test catches")
    options = parser.parse_args()
    chosen = [mutant for mutant in MUTANTS if not options.only or options.only in mutant.name]
    random.shuffle(chosen)  # Repeated short runs then cover all mutations eventually.
    caught = read_caught()
    costly = COSTLY_TESTS_FILE.read_text("utf-8").splitlines()
    survivors = []
    new_tests: set[str] = set()
    tried_count = caught_count = 0
    end_s = time.monotonic() + options.minutes * 60
    with sources() as copy:
        for mutant in chosen:
            if time.monotonic() > end_s:
                break
            began_s = time.monotonic()
            by = caught.get(mutant.name)
            if options.quick:
                failure = find_failure(copy, mutant, unit_suites(mutant, by, costly))
                has_survived = failure is not None and function_id(failure.by) in costly
            else:
                tried = [MUTANTS[mutant][RANDOM_SUITE]] if options.random else suites(copy, mutant, by)
                failure = find_failure(copy, mutant, tried)
                has_survived = failure is None
            caught_count += failure is not None and not has_survived
            tried_count += 1
            print(f"{tried_count}/{len(chosen)} {mutant.name} ({time.monotonic() - began_s:.0f} s)")
            print(f"    {f'{failure.by}: {failure.why}' if failure else 'NOT CAUGHT'}", flush=True)
            if has_survived:
                survivors.append(mutant.name)
            if failure and failure.by and failure.by != by and not options.random:
                caught[mutant.name] = failure.by
                new_tests |= {failure.by} if "::" in failure.by else set()
                names = {entry.name for entry in MUTANTS}
                current = {name: by for name, by in sorted(caught.items()) if name in names}
                CAUGHT.write_text(json.dumps(current, indent=1, ensure_ascii=False) + "\n", "utf-8")
        baseline_failure = Tests(tuple(sorted(new_tests))).run(copy) if new_tests else None
    if baseline_failure is not None:
        sys.exit(f"{baseline_failure.by} also fails without a mutation: {baseline_failure.why}")
    print(f"{caught_count} of {tried_count} caught; {len(chosen) - tried_count} were not tried")
    for name in survivors:
        print(f"survived: {name}")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
