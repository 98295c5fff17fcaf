"""The arguments of a call by the names of their parameters, and back.

A payload has a member for each argument that was given, whether by place or by name, so functions may change the order
of their parameters and gain new ones with defaults while tasks wait. Arguments that were left out stay out: who runs
the task has the defaults. ``*args`` is one member with a list, ``**kwargs`` one with an object.

``inspect`` could bind too, at ten times the cost; its rules are kept, and its words mostly.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from tq.app.options import SUBMISSION_OPTIONS
from tq.app.serialization.annotations import signature_of
from tq.client.name_hints import OPTION_HINTS
from tq.errors import InvalidRequest

NO_DEFAULT: Final = inspect.Parameter.empty


class Parameters:
    """Of one function. name: as messages call it. filled: parameters that the worker fills, which are no arguments."""

    def __init__(self, function: Callable[..., Any], name: str, filled: Collection[str] = ()) -> None:
        self.name = name
        self._injected = filled
        self._decorator_hint = _DECORATOR_HINT if hasattr(function, "__wrapped__") else ""
        self.var_args: str | None = None
        self.var_kwargs: str | None = None
        self.positional: list[str] = []  # by place, or by place and name
        self.positional_only: set[str] = set()
        self.keyword: set[str] = set()  # by name
        self.required: list[str] = []
        self.defaults: dict[str, Any] = {}
        for parameter in signature_of(function).parameters.values():
            if parameter.name not in filled:
                self._add(parameter)
        self.names = [*self.positional, *sorted(self.keyword - set(self.positional)), *self._variadic_names()]
        self._name_set = frozenset(self.names)
        self._is_simple = not self.positional_only and self.var_args is None and self.var_kwargs is None

    def _add(self, parameter: inspect.Parameter) -> None:
        name, kind = parameter.name, parameter.kind
        if kind is parameter.VAR_POSITIONAL:
            self.var_args = name
            return
        if kind is parameter.VAR_KEYWORD:
            self.var_kwargs = name
            return
        if kind is not parameter.KEYWORD_ONLY:
            self.positional.append(name)
        if kind is parameter.POSITIONAL_ONLY:
            self.positional_only.add(name)
        else:
            self.keyword.add(name)
        if parameter.default is NO_DEFAULT:
            self.required.append(name)
        else:
            self.defaults[name] = parameter.default

    def _variadic_names(self) -> list[str]:
        return [name for name in (self.var_args, self.var_kwargs) if name is not None]

    # ---- at the submit -----------------------------------------------------------------------------

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """What was given, by name. Raises InvalidRequest, naming the argument, for what a call would refuse."""
        bound = dict(zip(self.positional, args, strict=False))
        if len(args) > len(self.positional):
            if self.var_args is None:
                raise self._error(
                    None, f"takes {_pluralize(len(self.positional), 'positional argument')}, but got {len(args)}"
                )
            bound[self.var_args] = list(args[len(self.positional) :])
        if kwargs:
            more: dict[str, Any] = {}
            for name, value in kwargs.items():
                if name not in self.keyword:
                    more[name] = value
                elif name in bound:
                    raise self._error(name, f"got two values for argument {name!r}")
                else:
                    bound[name] = value
            if more:
                self._bind_extra_keywords(bound, more)
        for name in self.required:
            if name not in bound:
                hint = _METHOD_HINT if self.positional[:1] == ["self"] else self._decorator_hint
                raise self._error(name, f"is missing argument {name!r}{hint}")
        return bound

    def call_with_arguments(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Any:
        """Call it with the arguments of this call that it names, or their defaults. One that names others, or
        takes ``*args``, is called as the task is."""
        names = _keyword_parameters(function)
        if names is None or not self.keyword.issuperset(names):
            return function(*args, **kwargs)
        bound = {**self.defaults, **self.bind(args, kwargs)}
        return function(**{name: bound[name] for name in names})

    def find_result_parameter(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], wanted: str | None) -> str:
        """The parameter for a result that comes beside these arguments: the one that is wanted, else the
        first that is free. Raises InvalidRequest."""
        if wanted is not None:
            if wanted not in self.names or wanted in self._variadic_names() or wanted in kwargs:
                raise self._error(
                    wanted,
                    f"cannot receive the previous result in `result_to={wanted!r}`: that parameter does not exist or "
                    f"already has a value ({self._describe()})",
                )
            return wanted
        for name in (*self.positional, *self.required):
            if name not in kwargs:
                return name
        raise self._error(
            None,
            "has no parameter left for the previous task's result. To run it without that result, use "
            "`then(task.task(...))`.",
        )

    def bind_except(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], other: str) -> dict[str, Any]:
        """``bind``, where one more argument comes later."""
        at = self.positional.index(other) if other in self.positional else len(args) + 1
        if at <= len(args):
            args = (*args[:at], None, *args[at:])
        else:
            kwargs = {**kwargs, other: None}
        bound = self.bind(args, kwargs)
        del bound[other]
        return bound

    def _bind_extra_keywords(self, bound: dict[str, Any], more: dict[str, Any]) -> None:
        if self.var_kwargs is not None:
            bound[self.var_kwargs] = more
            return
        name = next(iter(more))
        if name in self._injected:
            raise self._error(
                name, f"cannot be submitted with argument {name!r}, because the worker supplies that resource"
            )
        if name in self.positional_only:
            raise self._error(name, f"takes argument {name!r} as a positional argument only")
        raise self._error(name, f"has no argument {name!r} ({self._describe()}){_option_hint(name)}")

    # ---- at the worker -----------------------------------------------------------------------------

    def unbind(self, bound: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """(args, kwargs) of the call. Raises InvalidRequest for what this function cannot be called with."""
        if not bound.keys() <= self._name_set:
            names = ", ".join(repr(name) for name in bound if name not in self._name_set)
            raise self._error(names, f"has no argument {names} ({self._describe()}): {_VERSION_HINT}")
        for name in self.required:
            if name not in bound:
                raise self._error(name, f"is missing argument {name!r}: {_VERSION_HINT}")
        if self._is_simple:
            return [], bound
        return self._unbind_general(bound)

    def _unbind_general(self, bound: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        kwargs = {name: value for name, value in bound.items() if name in self.keyword}
        more = [] if self.var_args is None else bound.get(self.var_args, [])
        args: list[Any] = []
        for number, name in enumerate(self.positional):
            if name in self.keyword and not more:
                break
            if name not in bound and not more and not any(later in bound for later in self.positional[number:]):
                break
            args.append(bound[name] if name in bound else self.defaults[name])
            if name in self.keyword:
                kwargs.pop(name, None)
        if self.var_kwargs is not None:
            kwargs.update(bound.get(self.var_kwargs, {}))
        return [*args, *more], kwargs

    # ---- words -------------------------------------------------------------------------------------

    def _describe(self) -> str:
        return f"its parameters: {', '.join(self.names) or 'none'}"

    def _error(self, argument: str | None, why: str) -> InvalidRequest:
        return InvalidRequest(f"{self.name}() {why}", detail={"field": argument or "arguments"})


_METHOD_HINT: Final = (
    ". Its first parameter is 'self', but a method cannot be a task. Use a function or a static method."
)
_DECORATOR_HINT: Final = ". If a decorator supplies this argument, set `__signature__` on the decorator's wrapper."
_VERSION_HINT: Final = "the task was submitted by another version of the code, or manually with the wrong arguments"


def _option_hint(name: str) -> str:
    """Return advice for a submission option that was passed as an argument, or an empty string for other names."""
    if name in SUBMISSION_OPTIONS:
        return f". To set the task option, call `.options({name}=...)` before `.submit()`."
    if name in OPTION_HINTS:
        return f". Task options go in `.options(...)`. In tq, use {OPTION_HINTS[name]}."
    return ""


def _keyword_parameters(function: Any) -> tuple[str, ...] | None:
    """The names of its parameters; None: it is no plain function, or takes others, too."""
    code = getattr(function, "__code__", None)
    if code is None or code.co_posonlyargcount or code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS):
        return None
    names: tuple[str, ...] = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return names


def _pluralize(number: int, what: str) -> str:
    return f"1 {what}" if number == 1 else f"{number or 'no'} {what}s"
