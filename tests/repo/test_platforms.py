"""tq uses only those operating system calls that exist on the platforms on which the calling module runs.

mypy knows which names each platform has, but needs half a minute per platform for all of tq. This test gives it only
``tq/portability/`` and a list of the names that the other modules use. ``make platforms`` runs the complete check.
"""

import re
import shutil
from collections import defaultdict
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest

from tests.repo.sources import FILES, ROOT, parse
from tests.tools.platforms import UNIX_ONLY, run_mypy, runs_on

PORTABILITY = "tq/portability/"
SYSTEM_MODULES = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "time")


@cache
def find_system_names() -> dict[str, set[str]]:
    """Return each name from ``SYSTEM_MODULES`` that tq uses outside the portability package, with the files that do."""
    imports_system_module = re.compile(rf"^\s*(import|from) ({'|'.join(SYSTEM_MODULES)})\b", re.MULTILINE)
    paths_by_name = defaultdict(set)
    for path in FILES:
        text = (ROOT / path).read_text("utf-8")
        if not path.startswith(PORTABILITY) and imports_system_module.search(text):
            for _line, name in parse(path, text).uses:
                if name.partition(".")[0] in SYSTEM_MODULES:
                    paths_by_name[".".join(name.split(".")[:2])].add(path)
    return paths_by_name


@pytest.mark.parametrize(("platform", "known_missing"), [("darwin", "os.pipe2"), ("win32", "os.fork")])
def test_modules_use_only_calls_that_the_platform_has(platform: str, known_missing: str, tmp_path: Path) -> None:
    paths_by_name = find_system_names()
    lines = [f"import {', '.join(SYSTEM_MODULES)}", known_missing, *paths_by_name]
    listing = tmp_path / "listing.py"
    listing.write_text("\n".join(lines))
    copy = shutil.copytree(ROOT / PORTABILITY, tmp_path / PORTABILITY).parent
    (copy / "__init__.py").touch()  # The real file would make mypy load all of tq.
    errors = run_mypy(platform, Path("/dev/null"), listing, copy)
    assert [error for error in errors if not error[0].endswith(listing.name)] == []
    control, *missing = [lines[line - 1] for _path, line, _text in errors]
    assert control == known_missing
    violations = [f"{path}: {name}" for name in missing for path in paths_by_name[name] if runs_on(platform, path)]
    assert not violations, f"{platform} lacks these names. Move the calls to {PORTABILITY}"


def test_unix_only_patterns_match_existing_files() -> None:
    assert [pattern for pattern in UNIX_ONLY if not any(fnmatch(path, pattern) for path in FILES)] == []
