"""Finds the tests of a release that the current tests do not repeat.

A released test needs no second run if a current test has the same definition and uses the same fixtures, helpers and
constants. The comparison is of syntax trees, so it ignores comments, formatting and the test's directory.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import attrs

READS_FILES = frozenset({"__file__", "snapshot"})
"""A test that uses one of these names may depend on the release's manual or snapshots, so it always runs."""
HARNESS = "tests.support.restricted_keys."
"""This plugin patches tq's internals and changes with them. It is not part of a test's program, and is not compared."""
EVERYWHERE = ""
"""The name under which a module lists the statements that take effect without being named, such as autouse fixtures."""


@attrs.frozen
class Definition:
    """A statement at the top level of a module, or one name of an import statement.

    Attributes:
        names: The global names that it may use.
        fixtures: The fixtures that it may request.
        origin: The dotted name that it imports, or an empty string.
    """

    syntax: str
    names: frozenset[str] = attrs.field(default=frozenset(), eq=False)
    fixtures: frozenset[str] = attrs.field(default=frozenset(), eq=False)
    origin: str = attrs.field(default="", eq=False)


class Checkout:
    """The tests of one version."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._read = cache(_read_definitions)
        self._locate = cache(self._locate_import)
        self._with_imports = cache(self._list_with_imports)

    def list_tests(self, module: Path) -> list[str]:
        return [name for name in self._read(module) if name.startswith(("test", "Test"))]

    def find_used(self, module: Path, test: str) -> set[Definition]:
        """Return every definition in ``tests/`` that a test may use, directly or indirectly."""
        scopes = [
            module,
            *(self.root / directory / "conftest.py" for directory in module.relative_to(self.root).parents),
        ]
        pending = [(module, test), *((path, EVERYWHERE) for scope in scopes for path in self._with_imports(scope))]
        visited, used = set(), set()
        while pending:
            path, name = entry = pending.pop()
            if entry in visited:
                continue
            visited.add(entry)
            pending.append((path, EVERYWHERE))
            for definition in self._read(path).get(name, ()):
                used.add(definition)
                pending += [(path, name) for name in definition.names if name in self._read(path)]
                pending += [
                    (scope, name) for scope in scopes for name in definition.fixtures & self._read(scope).keys()
                ]
                pending += self._locate(definition.origin)
        return used

    def _list_with_imports(self, module: Path) -> set[Path]:
        """Return a module and those that it imports from, because an imported autouse fixture is never named."""
        origins = [definition.origin for definitions in self._read(module).values() for definition in definitions]
        return {module, *(path for origin in origins for path, _name in self._locate(origin))}

    def _locate_import(self, origin: str) -> list[tuple[Path, str]]:
        """Return the file and name of each definition in ``tests/`` that importing ``origin`` makes available."""
        if not origin.startswith("tests.") or origin.startswith(HARNESS):
            return []
        target = self.root.joinpath(*origin.split("."))
        for path in (target.with_suffix(".py"), target / "__init__.py"):
            if path.exists():
                return [(path, name) for name in self._read(path)]
        return [(target.parent.with_suffix(".py"), target.name), (target.parent / "__init__.py", target.name)]


def find_repeated(released: Checkout, current: Checkout, modules: list[Path]) -> set[tuple[Path, str]]:
    """Return the module and name of each test in the release's ``modules`` that a current test repeats exactly."""
    namesakes = defaultdict(list)
    for path in (current.root / "tests").rglob("test_*.py"):
        namesakes[path.name].append(path)
    repeated = set()
    for module in modules:
        for test in released.list_tests(module):
            used = released.find_used(module, test)
            reads_files = any((definition.names | definition.fixtures) & READS_FILES for definition in used)
            if not reads_files and any(current.find_used(path, test) == used for path in namesakes[module.name]):
                repeated.add((module, test))
    return repeated


def _read_definitions(module: Path) -> dict[str, list[Definition]]:
    return _parse_definitions(module.read_bytes() if module.exists() else b"")


@cache  # Most files are the same in both versions.
def _parse_definitions(source: bytes) -> dict[str, list[Definition]]:
    definitions: dict[str, list[Definition]] = {}
    for statement in ast.parse(source).body:
        for name, definition in _define(statement):
            definitions.setdefault(name, []).append(definition)
    return definitions


def _define(statement: ast.stmt) -> Iterator[tuple[str, Definition]]:
    """Yield each name whose meaning a statement affects, with its definition."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
        for alias in statement.names:
            origin = prefix + alias.name
            name = EVERYWHERE if prefix == "__future__." else alias.asname or alias.name.partition(".")[0]
            yield name, Definition(f"import {origin} as {alias.asname}", origin=origin)
        return
    nodes = list(ast.walk(statement))
    arguments = {node.arg for node in nodes if isinstance(node, ast.arg)}
    strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    definition = Definition(ast.dump(statement), frozenset(names), frozenset(arguments | strings))
    for name in _affected_names(statement):
        yield name, definition


def _affected_names(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.Expr(ast.Constant()):  # A docstring.
            return []
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) if name != "pytestmark":
            return [name]
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            nodes = [node for decorator in statement.decorator_list for node in ast.walk(decorator)]
            if any(isinstance(node, ast.keyword) and node.arg == "autouse" for node in nodes):
                return [statement.name, EVERYWHERE]
            # A decorator such as `@app.task` changes `app`.
            decorators = [getattr(decorator, "func", decorator) for decorator in statement.decorator_list]
            owners = [ast.unparse(one.value) for one in decorators if isinstance(one, ast.Attribute)]
            return [statement.name, *(owner for owner in owners if owner != "pytest")]
    return [EVERYWHERE]
