"""All mutations, and the suites in which to look for a test that catches each."""

from collections.abc import Iterator
from pathlib import Path

from tests.support.suites import function_id
from tests.tools.mutants import cluster, durable_state, raft, steps
from tests.tools.mutants.plant import Change, Mutant
from tests.tools.mutants.suites import Suite, Tests, single_test

MUTANTS: dict[Mutant, tuple[Suite, ...]] = {
    **dict.fromkeys(raft.MUTANTS, raft.SUITES),
    **dict.fromkeys(cluster.MUTANTS, cluster.SUITES),
    **dict.fromkeys(steps.MUTANTS, steps.SUITES),
    **dict.fromkeys(durable_state.MUTANTS, durable_state.SUITES),
}
MIXED_RESULTS = Mutant(
    "every task in a batch gets the first task's result",
    (
        Change(
            "tq/statemachine/attempts/report.py",
            "result_rows.append((id, _encode_result_prefix(content_type) + cbor.dumps_bytes(result)))",
            "result_rows.append((id, result_rows[0][1] if result_rows else cbor.dumps(body)))",
        ),
    ),
)
"""The mutation with which a release test shows that the torture test can fail."""
RANDOM_SUITE = 1
"""The index of the randomized suite in a mutation's suites."""
PACKAGE_TESTS = {"statemachine": ["tests/unit/statemachine/", "tests/simulation/statemachine/test_scripts.py"]}
"""The tests for the mutations in a package, if they are not its directory in ``tests/unit/``."""


def all_suites(copy: Path, mutant: Mutant, by: str | None) -> Iterator[Suite]:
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
        yield Tests(("--suite=quick", by), may_be_empty=True)
    packages = {change.path.split("/")[1] for change in mutant.changes}
    paths = tuple(
        path for package in sorted(packages) for path in PACKAGE_TESTS.get(package, [f"tests/unit/{package}/"])
    )
    yield Tests(("--suite=quick", *paths))
    yield Tests(("--suite=unit", "-m", "not (slow or hypothesis)", *paths), may_be_empty=True)
