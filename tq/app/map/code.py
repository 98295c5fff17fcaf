"""Hashes a task's code, so that a map notices an edit. Comments, layout, docstrings and decorators do not count."""

from __future__ import annotations

import ast
import inspect
import json
import textwrap
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import Any

from tq.util.credential_fields import has_credential


def hash_code(function: Callable[..., Any]) -> str:
    """Hash the function's body, and the functions and upper-case constants of its own module that it names."""
    parts: dict[str, str] = {}
    _collect("", inspect.unwrap(function), parts)
    return sha256(json.dumps(sorted(parts.items())).encode()).hexdigest() if parts else ""


def _collect(name: str, function: Any, parts: dict[str, str]) -> None:
    try:
        node = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    except OSError, TypeError, SyntaxError:  # It has no source of its own.
        return
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return
    body = ast.Module(node.body[ast.get_docstring(node) is not None :], [])
    parts[name] = ast.unparse(body)
    for used in {each.id for each in ast.walk(body) if isinstance(each, ast.Name)} - parts.keys():
        value = function.__globals__.get(used)
        if callable(value) and "__wrapped__" in getattr(value, "__dict__", ()):  # A step, a task or a cached function
            value = inspect.unwrap(value)
        if inspect.isfunction(value) and value.__globals__ is function.__globals__:
            _collect(used, value, parts)
        elif used.isupper() and isinstance(value, str | int | float | tuple) and not has_credential(used, value):
            with suppress(TypeError):
                parts[used] = json.dumps(value)
