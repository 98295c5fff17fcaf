"""A comprehension must not read a global or closure variable whose name is a sibling comprehension's loop variable.

Python 3.12 inlines comprehensions, and such a read can raise ``UnboundLocalError``. Globals and built-ins are affected
up to Python 3.12.3 (python/cpython#118513), and closure variables also in later versions (python/cpython#156664).
"""

import symtable
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
INLINED = ("listcomp", "setcomp", "dictcomp")

pytestmark = pytest.mark.skipif(sys.version_info >= (3, 12), reason="inlined comprehensions have no symbol tables")


def comprehension_symbols(scope):
    for child in scope.get_children():
        if child.get_name() in INLINED:
            yield from child.get_symbols()
            yield from comprehension_symbols(child)


def find_conflicts(scope):
    symbols = list(comprehension_symbols(scope))
    loop_variables = {symbol.get_name() for symbol in symbols if symbol.is_local()}
    closure_variables = {symbol.get_name() for symbol in scope.get_symbols() if symbol.is_free()}
    globals_read = {symbol.get_name() for symbol in symbols if symbol.is_global()}
    closure_variables_read = {symbol.get_name() for symbol in symbols if symbol.is_free()} & closure_variables
    for name in sorted(loop_variables & (globals_read | closure_variables_read)):
        yield scope.get_name(), name
    for child in scope.get_children():
        yield from find_conflicts(child)


def conflicts_in(source):
    return list(find_conflicts(symtable.symtable(source, "<source>", "exec")))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def f(items): return [id for id in items], {id(item) for item in items}", [("f", "id")]),
        ("def g(x):\n def f(items): return [x for x in items], [x for _ in items]", [("f", "x")]),
        ("def f(items): return [id for id in items], {id for id in items}", []),
        ("def f(items, x): return [x for x in items], [x for _ in items]", []),
    ],
)
def test_conflicts_are_detected(source, expected):
    assert conflicts_in(source) == expected


def test_source_has_no_conflicts():
    conflicts = {path: conflicts_in(path.read_text("utf-8")) for path in (ROOT / "tq").rglob("*.py")}
    assert {path: found for path, found in conflicts.items() if found} == {}
