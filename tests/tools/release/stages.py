"""The stages of a release, and the files on which each one depends."""

import re
import sys
from pathlib import Path

import attrs

from tests.tools import dependency_bounds
from tests.tools.mutants.suites import read_caught
from tests.tools.old_manual.example_tests import EXAMPLE_TESTS
from tests.tools.release.pythons import supported_pythons

UPGRADE_TESTS = ("tests/integration/upgrade/",)
SIMULATION_TESTS = ("tests/simulation/",)
SYSTEM_TESTS = ("tests/system/",)
HOST_TESTS = ("tests/integration/cluster/embedded/hosts/",)
WORKER_TESTS = (
    *(f"tests/unit/{name}/" for name in ("app", "durable", "runtime", "serialization", "testing", "worker")),
    *(f"tests/integration/cluster/{name}/" for name in ("embedded", "tasks", "workers")),
)
HOST_PYTHONS = ("3.15",)
"""The oldest version, and one in which ``multiprocessing`` no longer forks."""
EMBEDDED_PAGES = ("docs/guides/embedded.md", "docs/integrations/embedded-hosts.md")
DOCUMENTS = (".md", "docs/reference/capacity.svg")
"""The endings of the files that few stages read: pages and the chart."""


@attrs.frozen
class Stage:
    """A command that must succeed before a release.

    Every file is an input, with two exceptions: the test modules that the stage does not run, and the documents that
    its tests do not name. Leaving out a test module is safe, because no file may import one.

    Attributes:
        tests: The directories and modules of its tests.
        documents: The directories and documents that it reads although its tests do not name them.
    """

    name: str
    command: tuple[str, ...]
    tests: tuple[str, ...] = ()
    documents: tuple[str, ...] = ()

    def select_inputs(self, root: Path, files: list[str]) -> list[str]:
        sources = (root / path for path in files if path.startswith(self.tests) and path.endswith(".py"))
        named = {name for source in sources for name in re.findall(r"([\w.-]+)[\"']", source.read_text("utf-8"))}

        def is_input(path: str) -> bool:
            name = path.rpartition("/")[2]
            if path.startswith("tests/") and name.startswith("test_") and name.endswith(".py"):
                return path.startswith(self.tests)
            return not path.endswith(DOCUMENTS) or name in named or path.startswith(self.documents)

        return list(filter(is_input, files))


def list_stages() -> list[Stage]:
    """Return the stages in order. Those that CI never runs come first, because they are the likeliest to fail."""
    pythons = supported_pythons()[::-1]
    other_tests = (f"--ignore={path}" for path in UPGRADE_TESTS + SIMULATION_TESTS + SYSTEM_TESTS + HOST_TESTS)
    guide = "tests/integration/celery_guide/"
    catching_modules = tuple(sorted({by.partition("::")[0] for by in read_caught().values()}))
    return [
        Stage("upgrades", _release_tests(*UPGRADE_TESTS), UPGRADE_TESTS),
        Stage("deployments", _release_tests(*SYSTEM_TESTS), SYSTEM_TESTS),
        Stage("integration", _release_tests(*other_tests), ("tests/",), documents=("docs/", "README.md")),
        Stage("simulations", _release_tests(*SIMULATION_TESTS), SIMULATION_TESTS),
        *(
            Stage(f"hosts-{version}", _make("test-hosts", f"HOST_PYTHON={version}"), HOST_TESTS, EMBEDDED_PAGES)
            for version in HOST_PYTHONS
        ),
        Stage("mutants", _make("mutants", "ONLY=", "SEARCH="), catching_modules),
        Stage("old-manual", _make("test-old-manual"), tuple(test.partition("::")[0] for test in EXAMPLE_TESTS)),
        Stage("celery-guide", _make("celery-guide"), (guide,)),
        Stage("bounds", _make("test-bounds"), dependency_bounds.TESTS),
        Stage("platforms", _make("platforms")),
        *(Stage(f"install-{version}", _python("packages", version), documents=("README.md",)) for version in pythons),
        *(Stage(f"worker-{version}", _python("worker_tests", version), WORKER_TESTS) for version in pythons),
    ]


def _release_tests(*arguments: str) -> tuple[str, ...]:
    return _make("test-release", f"TESTS={' '.join(arguments)}")


def _make(*arguments: str) -> tuple[str, ...]:
    # With CI set, a test that lacks a program fails instead of being skipped.
    return ("make", "RETRY=1", "QUICK=", "CI=true", *arguments)


def _python(module: str, version: str) -> tuple[str, ...]:
    return (sys.executable, "-m", f"tests.tools.release.{module}", version)
