"""A comprehension must not read a closure variable whose name is a sibling comprehension's loop variable.

Python inlines comprehensions, and such a read raises ``UnboundLocalError`` (python/cpython#156664).
"""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
INLINED = (ast.ListComp, ast.SetComp, ast.DictComp)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


def own_nodes(scope):
    """Yield the nodes of a scope, without the contents of its functions and comprehensions."""
    for child in ast.iter_child_nodes(scope):
        yield child
        if not isinstance(child, INLINED + FUNCTIONS):
            yield from own_nodes(child)


def names(nodes, context):
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, context)}


def find_conflicts(scope, enclosing=frozenset()):
    nodes = list(own_nodes(scope))
    local = names(nodes, ast.Store) | {node.arg for node in nodes if isinstance(node, ast.arg)}
    comprehensions = [list(ast.walk(node)) for node in nodes if isinstance(node, INLINED)]
    loop_variables = {name for each in comprehensions for name in names(each, ast.Store)}
    read = {name for each in comprehensions for name in names(each, ast.Load) - names(each, ast.Store)}
    for name in sorted(loop_variables & read & enclosing - local):
        yield getattr(scope, "name", "lambda"), name
    for node in nodes:
        if isinstance(node, FUNCTIONS):
            yield from find_conflicts(node, enclosing | local if isinstance(scope, FUNCTIONS) else enclosing)


def conflicts_in(source):
    return list(find_conflicts(ast.parse(source)))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def g(x):\n def f(items): return [x for x in items], [x for _ in items]", [("f", "x")]),
        ("def f(items): return [id for id in items], {id(item) for item in items}", []),
        ("def g(x):\n def f(items): return [x for x in items], {x for x in items}", []),
        ("def g(x):\n def f(items, x): return [x for x in items], [x for _ in items]", []),
    ],
)
def test_conflicts_are_detected(source, expected):
    assert conflicts_in(source) == expected


def test_source_has_no_conflicts():
    conflicts = {path: conflicts_in(path.read_text("utf-8")) for path in (ROOT / "tq").rglob("*.py")}
    assert {path: found for path, found in conflicts.items() if found} == {}
