"""Finds the signatures of the decorators' wrappers around a function, which ``inspect.signature`` skips."""

from __future__ import annotations

import inspect
from types import FunctionType, MethodType
from typing import Any, Final

WRAPPERS_MAX: Final = 100


def list_strict_wrappers(function: Any) -> list[inspect.Signature]:
    """Return the signatures of the wrappers that may reject a call by keyword."""
    signatures = []
    for _ in range(WRAPPERS_MAX):
        if not hasattr(function, "__wrapped__"):
            break
        if (signature := _find_own_signature(function)) is not None:
            kinds = {parameter.kind for parameter in signature.parameters.values()}
            if kinds - {inspect.Parameter.VAR_POSITIONAL} != {inspect.Parameter.VAR_KEYWORD}:
                signatures.append(signature)
        if hasattr(function, "__signature__"):  # This wrapper may pass other arguments than it receives.
            break
        function = function.__wrapped__
    return signatures


def _find_own_signature(wrapper: Any) -> inspect.Signature | None:
    function = wrapper if type(wrapper) is FunctionType else inspect.getattr_static(type(wrapper), "__call__", None)
    if type(function) is not FunctionType:
        return None
    # A copy has neither `__wrapped__`, `__signature__` nor annotations, which may name undefined classes.
    bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    bare.__kwdefaults__ = function.__kwdefaults__
    return inspect.signature(bare if function is wrapper else MethodType(bare, wrapper))
