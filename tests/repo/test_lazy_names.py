"""tq's lazy imports work with an application's import filter and testing tools."""

import subprocess
import sys

import pytest

FILTER = "sys.set_lazy_imports_filter(lambda importer, name, fromlist: name.startswith('colorsys'))"
CHAINED = "before = sys.get_lazy_imports_filter(); sys.set_lazy_imports_filter(lambda *a: before(*a) and 'col' in a[1])"
FILTERED = """
lazy import colorsys
lazy import graphlib
assert "colorsys" not in sys.modules and "graphlib" in sys.modules
tq.App()
assert "tq.client.base" in sys.modules
assert not {"django", "sqlalchemy", "structlog", "trio"} & set(sys.modules)
"""
READS_ALL_NAMES = """
import sys, tq.testing.plugin, tq.contrib.outbox
for name in tq.__all__:
    getattr(tq, name)
before = set(sys.modules)
for module in [module for name, module in sys.modules.items() if name.partition(".")[0] == "tq"]:
    for name in dir(module):
        getattr(module, name)
assert set(sys.modules) == before, set(sys.modules) - before
assert "App" in dir(tq) and "App" in dir(sys.modules["tq.app.app"])
"""
PATCHES = """
import inspect, tq
from unittest.mock import patch
is_async = {}
for name in tq.__all__:
    with patch(f"tq.{name}") as replacement:
        assert getattr(tq, name) is replacement
        is_async[name] = inspect.iscoroutinefunction(replacement)
assert is_async == {name: inspect.iscoroutinefunction(getattr(tq, name)) for name in tq.__all__}
from tq import anow
assert anow.__name__ == "anow" and not hasattr(tq, "missing")
"""


def run(program: str) -> None:
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.returncode, process.stderr) == (0, "")


@pytest.mark.parametrize(
    "setup",
    [
        f"{FILTER}; import tq",
        f"import tq; {FILTER}",
        f"import tq; {CHAINED}",
        f"{FILTER}; sys.set_lazy_imports('all'); import tq",
    ],
    ids=["before tq", "after tq", "chained", "all imports"],
)
def test_application_filter_applies_to_everything_but_tq(setup: str) -> None:
    run(f"import sys; {setup}{FILTERED}")


def test_reading_all_listed_names_like_freezegun_imports_nothing() -> None:
    run(READS_ALL_NAMES)


def test_patched_coroutine_function_can_be_awaited() -> None:
    run(PATCHES)
