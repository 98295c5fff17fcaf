"""Finds the comparisons with the constants of ``replay_only.py`` (*gates*), and overrides them one at a time."""

import ast
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.integration.upgrade import golden_logs
from tests.integration.upgrade.golden_logs import GoldenLog
from tq.statemachine import replay_only

CONSTANTS: Final[dict[str, int]] = {name: value for name, value in vars(replay_only).items() if name.isupper()}
SOURCE: Final = Path(replay_only.__file__).parent


class Gate(NamedTuple):
    """One comparison ``format < replay_only.CONSTANT``."""

    path: str
    line: int
    function: str
    constant: str

    def __str__(self) -> str:
        return f"{Path(self.path).relative_to(SOURCE).with_suffix('').as_posix()}.{self.function}:{self.constant}"


@cache
def find_gates() -> list[Gate]:
    """Return every use of a constant. Raises AssertionError if a use has another form than that of ``Gate``."""
    gates = []
    for path in sorted(SOURCE.rglob("*.py")):
        text = path.read_text()
        assert "replay_only import" not in text, f"{path}: import the module `replay_only`, and not its constants"
        if "replay_only." not in text:
            continue
        tree = ast.parse(text)
        uses = {node for node in ast.walk(tree) if _is_constant(node)}
        for function in [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]:
            for node in ast.walk(function):
                match node:
                    case ast.Compare(ops=[ast.Lt()], comparators=[ast.Attribute() as use]) if use in uses:
                        uses.remove(use)
                        gates.append(Gate(str(path), node.lineno, function.name, use.attr))
        assert not uses, f"{path}: write each gate as `format < replay_only.CONSTANT`"
    return gates


def _is_constant(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "replay_only"


@contextmanager
def intercept(constant: str, uses_old_rule: Callable[[Gate], bool]) -> Iterator[None]:
    """Let ``uses_old_rule`` decide each time that a gate of ``constant`` would select the old rule."""
    gates = {(gate.path, gate.line): gate for gate in find_gates() if gate.constant == constant}

    class Intercepted(int):
        def __gt__(self, format_: int) -> bool:  # Python calls this for `format_ < self`, because it is a subclass.
            caller = sys._getframe(1)
            return format_ < int(self) and uses_old_rule(gates[caller.f_code.co_filename, caller.f_lineno])

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(replay_only, constant, Intercepted(CONSTANTS[constant]))
        yield


@contextmanager
def removed(gate: Gate) -> Iterator[None]:
    """Make one gate always select the current rule."""
    with intercept(gate.constant, lambda other: other != gate):
        yield


def is_pinned(gate: Gate, logs: Sequence[GoldenLog] | None = None) -> bool:
    """Return whether removing the gate changes a digest of ``logs``, which default to those of its constant."""
    with removed(gate):
        return golden_logs.any_diverges(golden_logs.load_rule_logs(gate.constant) if logs is None else logs)


def rejects_value(constant: str, format_: int, logs: Sequence[GoldenLog]) -> bool:
    """Return whether a digest of ``logs`` changes if the constant has the value ``format_``."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(replay_only, constant, format_)
        return golden_logs.any_diverges(logs)
