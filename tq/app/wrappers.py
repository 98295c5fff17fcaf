"""Finds the signatures of the decorators' wrappers around a function, which ``inspect.signature`` skips."""

from __future__ import annotations

import inspect
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

WRAPPERS_MAX: Final = 100


def list_strict_wrappers(function: Any) -> list[inspect.Signature]:
    """Return the signatures of the wrappers that may reject a call by keyword."""
    signatures = []
    is_method = False  # The wrappers inside a bound method also receive its object.
    for _ in range(WRAPPERS_MAX):
        if isinstance(function, MethodType):
            function, is_method = function.__func__, True
        if not hasattr(function, "__wrapped__") or isinstance(function, partial):  # A partial adds arguments.
            break
        if (signature := _find_own_signature(function, is_method=is_method)) is not None:
            kinds = {parameter.kind for parameter in signature.parameters.values()}
            if kinds - {inspect.Parameter.VAR_POSITIONAL} != {inspect.Parameter.VAR_KEYWORD}:
                signatures.append(signature)
        if hasattr(function, "__signature__"):  # This wrapper may pass other arguments than it receives.
            break
        function = function.__wrapped__
    return signatures


def _find_own_signature(wrapper: Any, *, is_method: bool) -> inspect.Signature | None:
    function = wrapper if type(wrapper) is FunctionType else inspect.getattr_static(type(wrapper), "__call__", None)
    if type(function) is not FunctionType:
        return None
    # A copy has neither `__wrapped__`, `__signature__` nor annotations, which may name undefined classes.
    bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    bare.__kwdefaults__ = function.__kwdefaults__
    own = bare if function is wrapper else MethodType(bare, wrapper)
    try:
        return inspect.signature(MethodType(own, wrapper) if is_method else own)
    except ValueError:  # The wrapper has no parameter for the object, so no form of the call fits.
        return None
