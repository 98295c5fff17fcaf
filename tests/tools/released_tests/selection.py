"""The tests of a release that describe public behaviour. Patterns use ``**`` where releases differ in layout."""

from __future__ import annotations

from pathlib import Path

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
    "tests/combination",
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
        return [["-m", "not slow and not hypothesis", *_expand(checkout, QUICK)]]
    # The worker's unit tests set environment variables that real workers must not inherit.
    return [_expand(checkout, UNIT), _expand(checkout, INTEGRATION)]


def _expand(checkout: Path, patterns: tuple[str, ...]) -> list[str]:
    arguments = [f"--ignore-glob=tests/integration/cluster*/test_{name}.py" for name in DEVELOPMENT_TOOLS]
    for pattern in patterns:
        paths = sorted(str(path.relative_to(checkout)) for path in checkout.glob(pattern))
        if not paths:
            print(f"the release has no {pattern}")
        arguments += paths
    return arguments
