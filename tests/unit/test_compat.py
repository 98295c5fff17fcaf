"""Old import paths resolve to the current modules."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

import tq
from tq._compat import PERMANENT, current_path, old_paths, stored_path

ROOT = Path(tq.__file__).parents[1]


@pytest.fixture(autouse=True)
def forget_aliases() -> Iterator[None]:
    """Remove imported aliases, because a module warns only when it is first imported."""
    yield
    for name in sorted(old_paths().keys() & sys.modules.keys(), reverse=True):
        parent, _, child = name.rpartition(".")
        del sys.modules[name]
        vars(sys.modules[parent]).pop(child, None)


def has_source(module: str) -> bool:
    path = ROOT / module.replace(".", "/")
    return path.with_suffix(".py").exists() or (path / "__init__.py").exists()


def test_every_alias_has_a_target_and_is_not_shadowed() -> None:
    assert [new for new in old_paths().values() if not has_source(new)] == []
    assert [old for old in old_paths() if has_source(old)] == []


def test_every_alias_has_an_importable_parent() -> None:
    parents = {old.rpartition(".")[0] for old in old_paths()}
    assert [parent for parent in parents if parent not in old_paths() and not has_source(parent)] == []


@pytest.mark.parametrize("old", ["tq.world", "tq.broker.listen", "tq.machine.task", "tq.machine.tasks.task"])
def test_private_path_warns_and_returns_the_current_module(old: str) -> None:
    with pytest.warns(DeprecationWarning, match=f"{old} has moved: import {current_path(old)}"):
        module = import_module(old)
    assert module is import_module(current_path(old))


def test_module_of_a_moved_package_is_not_executed_twice() -> None:
    with pytest.warns(DeprecationWarning, match="tq.machine.apply"):
        module = __import__("tq.machine", fromlist=["apply"]).apply
    assert module is import_module("tq.statemachine.apply")


def test_moved_package_forwards_its_attributes() -> None:
    results = import_module("tq.statemachine.results")
    assert import_module("tq.machine").results is results


@pytest.mark.parametrize("old", PERMANENT)
def test_permanent_path_does_not_warn(old: str) -> None:
    import_module(old)  # The test configuration turns warnings into errors.
    assert stored_path(current_path(old)) == old


def test_unknown_module_is_not_found() -> None:
    for name in ("tq.missing", "tq.machine.missing"):
        with pytest.raises(ModuleNotFoundError):
            import_module(name)
