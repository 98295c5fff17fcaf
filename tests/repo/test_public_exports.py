"""The names that ``tq`` and ``tq.testing`` export exist, and type checkers see the same names."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

import tq
from tq import testing


@pytest.mark.parametrize("package", [tq, testing], ids=lambda package: package.__name__)
def test_export_lists_agree(package: ModuleType) -> None:
    """Each name is imported under ``TYPE_CHECKING``, is listed in ``__all__``, and is mapped to its module."""
    tree = ast.parse(Path(str(package.__file__)).read_text(encoding="utf-8"))
    typed = {
        alias.name: node.module
        for block in tree.body
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING"
        for node in block.body
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("tq.")
        for alias in node.names
    }
    assert typed == package._MODULE_BY_NAME
    assert set(package.__all__) == set(typed)
    for name in typed:
        assert getattr(package, name) is not None


def test_testing_package_is_an_attribute_after_importing_only_tq() -> None:
    subprocess.run([sys.executable, "-c", "import tq; tq.testing.inline"], check=True, timeout=60)
