"""Finds the signature of a decorator's wrapper, which ``inspect.signature`` skips.

Only the outermost wrapper is inspected, because it may pass any arguments to the inner ones.
"""

from __future__ import annotations

import inspect
from functools import partial
from types import FunctionType, MethodType
from typing import Any


def is_wrapped(function: Any) -> bool:
    """Return whether a wrapper may hide behind the function's signature, and see which arguments are positional."""
    if isinstance(function, partial):
        return is_wrapped(function.func)
    return (
        hasattr(function, "__wrapped__")
        or hasattr(function, "__signature__")
        or (not inspect.isroutine(function) and hasattr(type(function).__call__, "__wrapped__"))
    )


def find_strict_wrapper(function: Any) -> inspect.Signature | None:
    """Return the signature of the function's outermost wrapper, unless it accepts every form of a call."""
    is_method = isinstance(function, MethodType)
    wrapper = function.__func__ if is_method else function
    if not hasattr(wrapper, "__wrapped__") or isinstance(wrapper, partial):  # A partial adds arguments.
        return None
    if (signature := _find_own_signature(wrapper, is_method=is_method)) is None:
        return None
    kinds = {parameter.kind for parameter in signature.parameters.values()}
    return None if kinds == {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD} else signature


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
