"""A parser that lists the imports and names that a source file uses."""

import ast
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "tq").rglob("*.py"))
IMPURE_BUILTINS = {"open", "print", "input", "eval", "exec", "__import__", "breakpoint"}


@dataclass
class Source:
    """A parsed file.

    Attributes:
        imports: The line and name of each tq module that the file imports.
        uses: The line and dotted name of each builtin or library name that the file uses.
    """

    path: str
    tree: ast.Module
    imports: list[tuple[int, str]] = field(default_factory=list)
    uses: list[tuple[int, str]] = field(default_factory=list)

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """Every node of the tree. Walking the tree costs more than most rules do."""
        return list(ast.walk(self.tree))

    @property
    def module(self) -> str:
        return module_of(self.path)

    @property
    def package(self) -> str:
        return package_of(self.module)


def module_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def package_of(module: str) -> str:
    if module == "tq.__main__":
        return "cli"
    return module.split(".")[1] if "." in module else "tq"


MODULES = {module_of(path) for path in FILES}


def parse(path: str, text: str) -> Source:
    source = Source(path, ast.parse(text, path))
    names: dict[str, str] = {}  # local name -> dotted name
    for node in source.nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                names[alias.asname or alias.name.split(".")[0]] = (
                    alias.name if alias.asname else alias.name.split(".")[0]
                )
                _add_import(source, node.lineno, alias.name, "")
        elif isinstance(node, ast.ImportFrom):
            module = node.module or ""
            if node.level:
                parents = module_of(path).split(".")[: -node.level]
                module = ".".join([*parents, module]).rstrip(".")
            for alias in node.names:
                names[alias.asname or alias.name] = f"{module}.{alias.name}"
                _add_import(source, node.lineno, module, alias.name)
    for node in source.nodes:
        dotted = _split_dotted(node)
        if dotted is not None and dotted[0] in names:
            source.uses.append((node.lineno, ".".join([names[dotted[0]], *dotted[1:]])))
        # Only reading a name uses the builtin. Declaring a field named `open` does not.
        elif (
            isinstance(node, ast.Name)
            and isinstance(node.ctx, ast.Load)
            and node.id in IMPURE_BUILTINS
            and node.id not in names
        ):
            source.uses.append((node.lineno, f"builtins.{node.id}"))
    source.uses = [(line, name) for line, name in source.uses if name.split(".")[0] != "tq"]
    return source


def _add_import(source: Source, line: int, module: str, name: str) -> None:
    """Record ``from module import name``, or ``import module`` if ``name`` is empty."""
    full = f"{module}.{name}" if name else module
    if module.split(".")[0] != "tq":
        # A plain `import os` uses nothing yet, unlike `from os import open` or `import pysyncobj.syncobj`.
        if name or "." in module:
            source.uses.append((line, full))
    else:
        source.imports.append((line, full if full in MODULES else module))


def _split_dotted(node: ast.AST) -> list[str] | None:
    """Split ``a.b.c`` into its names. Return None for any other expression."""
    chain: list[str] = []
    while isinstance(node, ast.Attribute):
        chain.append(node.attr)
        node = node.value
    if not chain or not isinstance(node, ast.Name):
        return None
    return [node.id, *reversed(chain)]
