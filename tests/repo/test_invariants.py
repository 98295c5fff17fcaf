"""The checks that protect stored data must also run under ``python -O``, which removes ``assert`` statements."""

import ast

from tests.repo.files import ROOT

PACKAGES = ("store", "raft", "statemachine", "broker")


def test_invariants_are_not_assert_statements() -> None:
    """An ``assert`` with a message states an invariant. One without a message is allowed, to narrow a type."""
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for package in PACKAGES
        for path in (ROOT / "tq" / package).rglob("*.py")
        if "assert " in (text := path.read_text("utf-8"))
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Assert) and node.msg is not None
    ]
    assert not found, "write `if ...: raise AssertionError(message)` instead"
