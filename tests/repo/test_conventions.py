"""Repository conventions: rules for tests, links and paths in the documentation, and make targets."""

import ast
import re
import shutil
import subprocess
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.repo.files import PAGES, ROOT, anchors, prose
from tests.repo.sources import parse

# ---- Rules for tests ---------------------------------------------------------------------------------

REAL_TIME = [
    "tests/integration/celery_guide/*",
    "tests/integration/cluster/*",
    "tests/system/deploy/*",
    "tests/tools/bench/*",
    "tests/tools/embedded_cost.py",
    "tests/tools/peers/embedded/measure.py",
    "tests/tools/peers/embedded/work.py",
    "tests/tools/peers/tasks.py",
    "tests/tools/rejoin.py",
    "tests/tools/sizing.py",
    "tests/tools/soak/*",
    "tests/tools/storm/*",
    "tests/tools/torture/*",
    "tests/system/powerloss/*",
    "tests/integration/upgrade/embedded_host.py",
]  # real processes
REAL_THREADS = [
    "tests/unit/client/sync_support.py",  # Polls, with a timeout, for a thread of the client.
    "tests/unit/client/test_sync_client.py",  # Polls, with a timeout, for a thread of the client.
    "tests/unit/worker/process_handlers.py",  # Simulates a busy handler in a child process.
]


def find_violations(path: str, text: str) -> Iterator[str]:
    if "sleep" not in text and "mock" not in text:  # Parsing every file would take several seconds.
        return
    for line, name in parse(path, text).uses:
        if name.startswith(("unittest.mock", "mock.", "pytest_mock")):
            yield f"{path}:{line}: {name}: use a fake instead of a mock"
        if name == "time.sleep" and not any(fnmatch(path, pattern) for pattern in REAL_TIME + REAL_THREADS):
            yield f"{path}:{line}: do not sleep; wait for an event or advance a virtual clock"


def test_tests_neither_sleep_nor_mock() -> None:
    paths = sorted((ROOT / "tests").rglob("*.py"))
    actual = [
        b
        for path in paths
        for b in find_violations(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8"))
    ]
    assert actual == []


def test_sleeps_and_mocks_are_detected() -> None:
    assert list(find_violations("tests/unit/x.py", "import time as t\nt.sleep(1)"))
    assert list(find_violations("tests/unit/x.py", "from unittest.mock import Mock"))
    assert not list(find_violations("tests/integration/cluster/x.py", "import time\ntime.sleep(1)"))


def find_test_imports(text: str) -> list[str]:
    """Return the names that the source imports from test modules."""
    if not re.search(r"(?<!def )\btest_", text):  # Parsing every file would take several seconds.
        return []
    names = [
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]
    return [name for name in names if re.search(r"\btest_", name)]


def test_no_file_imports_a_test_module() -> None:
    imports = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in sorted((ROOT / "tests").rglob("*.py"))
        for name in find_test_imports(path.read_text(encoding="utf-8"))
    ]
    assert not imports, "move shared fixtures to a support module"


@pytest.mark.parametrize("source", ["from a.test_b import c", "from a import (\n    test_b,\n)", "import a.test_b"])
def test_imports_of_test_modules_are_detected(source: str) -> None:
    assert find_test_imports(source)


# ---- Links and paths in the documentation ------------------------------------------------------------


def broken_links(page: Path) -> list[str]:
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        file = (page.parent / name).resolve() if name else page
        if not file.exists() or (anchor and file.suffix == ".md" and anchor not in anchors(file)):
            broken.append(target)
    return broken


def missing_paths(page: Path) -> list[str]:
    """Files and folders of ours between backticks: `tq/a.py`, `docs/b.md`, `tests/simulation/cluster/`."""
    named = re.findall(r"`((?:tq|tests|docs|cluster|deploy)/[\w./*-]*)`", page.read_text(encoding="utf-8"))
    return [name for name in named if not list(ROOT.glob(name.rstrip("/")))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_links_and_paths_in_pages_exist(page: Path) -> None:
    assert broken_links(page) == []
    assert missing_paths(page) == []


def test_every_page_is_reachable_from_the_readme() -> None:
    reached: set[Path] = set()
    todo = [ROOT / "README.md"]
    while todo:
        page = todo.pop()
        if page in reached or page.suffix != ".md":
            continue
        reached.add(page)
        targets = re.findall(r"\]\(([^)#\s]+)(?:#[\w.-]*)?\)", prose(page))
        todo += [(page.parent / target).resolve() for target in targets if not re.match(r"[a-z]+:", target)]
    unreachable = sorted(page.relative_to(ROOT).as_posix() for page in set(PAGES) - reached)
    assert not unreachable, "link these pages from README.md"


def test_every_page_is_in_the_site_navigation() -> None:
    config = (ROOT / "docs" / "site" / "mkdocs.yml").read_text(encoding="utf-8")
    listed = {ROOT / name for name in re.findall(r"(\S+\.md)$", config, re.MULTILINE)}
    decision_records = set((ROOT / "docs" / "internals" / "decisions").glob("0*.md"))  # Their index page lists them.
    assert listed == set(PAGES) - decision_records


@pytest.mark.parametrize(("anchor", "exists"), [("tqapp", True), ("tq.App", False), ("tq.Task", False)])
def test_anchors_that_only_the_site_has_are_broken(tmp_path: Path, anchor: str, exists: bool) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"## `tq.App`\n\n- `tq.Task`\n\n[link](#{anchor})\n")
    assert broken_links(page) == ([] if exists else [f"#{anchor}"])


def test_broken_links_are_detected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# A first, `b`\n[x](#a-first-b) [y](#gone) [z](no.md) [w](page.md#no) [ok](https://example.org)\n`tq/no.py`"
    )
    assert broken_links(page) == ["#gone", "no.md", "page.md#no"]
    assert missing_paths(page) == ["tq/no.py"]


# ---- make --------------------------------------------------------------------------------------------------

MAKEFILE = (ROOT / "Makefile").read_text(encoding="utf-8")
TARGETS = set(re.findall(r"^([a-z-]+):", MAKEFILE, re.MULTILINE))


def test_help_lists_exactly_the_targets() -> None:
    phony = set(" ".join(re.findall(r"^\.PHONY:(.*)$", MAKEFILE, re.MULTILINE)).split())
    shown = set(re.findall(r"^([a-z-]+):.*##", MAKEFILE, re.MULTILINE))
    assert shown == phony == TARGETS


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
def test_make_help_prints_the_targets() -> None:
    done = subprocess.run(
        ["make", "--no-print-directory", "help"], cwd=ROOT, capture_output=True, text=True, timeout=60, check=True
    )
    assert set(re.findall(r"make ([a-z-]+)", done.stdout)) == TARGETS


def test_targets_run_existing_modules() -> None:
    modules = set(re.findall(r"-m ((?:cluster|tests|tq)[\w.]*)", MAKEFILE))
    gone = {m for m in modules if not any((ROOT / m.replace(".", "/")).with_suffix(s).exists() for s in (".py", ""))}
    assert not gone


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_pages_name_existing_targets(page: Path) -> None:
    named = set(re.findall(r"`make ([a-z-]+)", page.read_text(encoding="utf-8")))
    code = "".join(re.findall(r"^```.*?^```$\n?", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL))
    named |= set(re.findall(r"^\$? ?make ([a-z-]+)", code, re.MULTILINE))  # In prose, a line can start with the verb.
    assert named <= TARGETS
