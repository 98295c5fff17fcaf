"""The tests of a release that describe public behaviour. Patterns use ``**`` where releases differ in layout."""

from __future__ import annotations

from pathlib import Path

from tests.integration.upgrade.released import ROOT
from tests.tools.released_tests.changes import Checkout, find_repeated

PUBLIC_MODULES = tuple(
    f"tests/unit/test_{name}.py" for name in ("compat", "config", "errors", "renamed_names", "samples", "verdicts")
)
UNIT = (
    "tests/unit/app",
    "tests/unit/cli",
    "tests/unit/client",
    "tests/unit/contrib",
    "tests/unit/observability",
    "tests/unit/testing",
    "tests/unit/web",
    "tests/unit/worker/test_*.py",
    *PUBLIC_MODULES,
)
INTEGRATION = (
    "tests/repo/test_examples.py",
    "tests/**/combination",
    "tests/integration/conformance/test_clients.py",
    "tests/integration/typing",
    "tests/integration/celery_guide",
    "tests/integration/cluster",
)
QUICK = (
    "tests/unit/app",
    "tests/unit/testing",
    "tests/unit/cli/commands",
    *PUBLIC_MODULES,
    "tests/integration/cluster/**/test_app.py",
    "tests/integration/cluster/**/test_readme.py",
)
DEVELOPMENT_TOOLS = ("bench", "cluster_commands", "demo", "tcp_proxy", "torture", "wheel", "zones")
"""These modules of ``tests/integration/cluster`` test the release's tools and packaging instead of tq."""


def select(checkout: Path, *, quick: bool) -> list[list[str]]:
    """Return the arguments of each pytest run in a release's checkout."""
    if quick:
        return [["-m", "not slow and not hypothesis", *select_changed(checkout, ROOT, _find(checkout, QUICK))]]
    # The worker's unit tests set environment variables that real workers must not inherit.
    return [_expand(checkout, UNIT), _expand(checkout, INTEGRATION)]


def select_changed(checkout: Path, current: Path, paths: list[Path]) -> list[str]:
    """Return the pytest arguments for the release's tests in ``paths`` that no test in ``current`` repeats."""
    released = Checkout(checkout)
    modules = [module for path in paths for module in (sorted(path.rglob("test_*.py")) if path.is_dir() else [path])]
    repeated = find_repeated(released, Checkout(current), modules)
    print(
        f"{len(repeated)} test functions of the release are identical to current tests, and are left out.", flush=True
    )
    arguments = []
    for module in modules:
        tests, name = released.list_tests(module), module.relative_to(checkout)
        if changed := [test for test in tests if (module, test) not in repeated]:
            # If the arguments were test IDs, a module that cannot be imported would stop the whole run.
            # `--deselect` matches prefixes, so a test whose name begins that of a changed test has to run too.
            unneeded = [test for test in tests if not any(other.startswith(test) for other in changed)]
            arguments += [str(name), *(f"--deselect={name}::{test}" for test in unneeded)]
    return arguments


def _expand(checkout: Path, patterns: tuple[str, ...]) -> list[str]:
    ignored = [f"--ignore-glob=tests/integration/cluster*/test_{name}.py" for name in DEVELOPMENT_TOOLS]
    return [*ignored, *(str(path.relative_to(checkout)) for path in _find(checkout, patterns))]


def _find(checkout: Path, patterns: tuple[str, ...]) -> list[Path]:
    found = []
    for pattern in patterns:
        paths = sorted(checkout.glob(pattern))
        if not paths:
            print(f"the release has no {pattern}")
        found += paths
    return found
