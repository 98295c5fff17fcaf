"""What users import from ``tq`` and ``tq.testing`` is there, and type checkers see the same."""

from __future__ import annotations

import ast
from pathlib import Path
from types import ModuleType

import pytest

import tq
from tq import testing


@pytest.mark.parametrize("door", [tq, testing], ids=lambda door: door.__name__)
def test_a_name_stands_in_all_lists_of_its_door(door: ModuleType) -> None:
    """For type checkers under TYPE_CHECKING, for who looks it up in ``__all__``, and
    with the module that it is loaded from."""
    tree = ast.parse(Path(str(door.__file__)).read_text(encoding="utf-8"))
    typed = {
        alias.name: node.module
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("tq.")
        for alias in node.names
    }
    assert typed == door._MODULE_BY_NAME
    assert set(door.__all__) == set(typed)
    for name in door.__all__:
        assert getattr(door, name) is not None
