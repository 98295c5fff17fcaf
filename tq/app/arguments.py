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

from tq.app.options import SUBMITTED
from tq.app.serialization.annotations import signature_of
from tq.client.name_hints import OPTION_HINTS
from tq.errors import InvalidRequest

NOTHING: Final = inspect.Parameter.empty


class Parameters:
    """Of one function. name: as messages call it. filled: parameters that the worker fills, which are no arguments."""

    def __init__(self, function: Callable[..., Any], name: str, filled: Collection[str] = ()) -> None:
        self.name = name
        self._filled = filled
        self._decorated = _DECORATED if hasattr(function, "__wrapped__") else ""
        self.var_args: str | None = None
        self.var_named: str | None = None
        self.places: list[str] = []  # by place, or by place and name
        self.only_place: set[str] = set()
        self.named: set[str] = set()  # by name
        self.required: list[str] = []
        self.defaults: dict[str, Any] = {}
        for parameter in signature_of(function).parameters.values():
            if parameter.name not in filled:
                self._add(parameter)
        self.names = [*self.places, *sorted(self.named - set(self.places)), *self._vars()]
        self._known = frozenset(self.names)
        self._is_simple = not self.only_place and self.var_args is None and self.var_named is None

    def _add(self, parameter: inspect.Parameter) -> None:
        name, kind = parameter.name, parameter.kind
        if kind is parameter.VAR_POSITIONAL:
            self.var_args = name
            return
        if kind is parameter.VAR_KEYWORD:
            self.var_named = name
            return
        if kind is not parameter.KEYWORD_ONLY:
            self.places.append(name)
        if kind is parameter.POSITIONAL_ONLY:
            self.only_place.add(name)
        else:
            self.named.add(name)
        if parameter.default is NOTHING:
            self.required.append(name)
        else:
            self.defaults[name] = parameter.default

    def _vars(self) -> list[str]:
        return [name for name in (self.var_args, self.var_named) if name is not None]

    # ---- at the submit -----------------------------------------------------------------------------

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """What was given, by name. Raises InvalidRequest, naming the argument, for what a call would refuse."""
        bound = dict(zip(self.places, args, strict=False))
        if len(args) > len(self.places):
            if self.var_args is None:
                raise self._refused(
                    None, f"takes {_count(len(self.places), 'positional argument')}, but got {len(args)}"
                )
            bound[self.var_args] = list(args[len(self.places) :])
        if kwargs:
            more: dict[str, Any] = {}
            for name, value in kwargs.items():
                if name not in self.named:
                    more[name] = value
                elif name in bound:
                    raise self._refused(name, f"got two values for argument {name!r}")
                else:
                    bound[name] = value
            if more:
                self._take_more(bound, more)
        for name in self.required:
            if name not in bound:
                hint = _METHOD if self.places[:1] == ["self"] else self._decorated
                raise self._refused(name, f"is missing argument {name!r}{hint}")
        return bound

    def give(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Call it with the arguments of this call that it names, or their defaults. One that names others, or
        takes ``*args``, is called as the task is."""
        names = _named_by(function)
        if names is None or not self.named.issuperset(names):
            return function(*args, **kwargs)
        bound = {**self.defaults, **self.bind(args, kwargs)}
        return function(**{name: bound[name] for name in names})

    def free(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], wanted: str | None) -> str:
        """The parameter for a result that comes beside these arguments: the one that is wanted, else the
        first that is free. Raises InvalidRequest."""
        if wanted is not None:
            if wanted not in self.names or wanted in self._vars() or wanted in kwargs:
                raise self._refused(
                    wanted,
                    f"cannot receive the previous result in `result_to={wanted!r}`: that parameter does not exist or "
                    f"already has a value ({self._list()})",
                )
            return wanted
        for name in (*self.places, *self.required):
            if name not in kwargs:
                return name
        raise self._refused(
            None,
            "has no parameter left for the previous task's result. To run it without that result, use "
            "`then(task.task(...))`.",
        )

    def bind_beside(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], other: str) -> dict[str, Any]:
        """``bind``, where one more argument comes later."""
        at = self.places.index(other) if other in self.places else len(args) + 1
        if at <= len(args):
            args = (*args[:at], None, *args[at:])
        else:
            kwargs = {**kwargs, other: None}
        bound = self.bind(args, kwargs)
        del bound[other]
        return bound

    def _take_more(self, bound: dict[str, Any], more: dict[str, Any]) -> None:
        if self.var_named is not None:
            bound[self.var_named] = more
            return
        name = next(iter(more))
        if name in self._filled:
            raise self._refused(
                name, f"cannot be submitted with argument {name!r}, because the worker supplies that resource"
            )
        if name in self.only_place:
            raise self._refused(name, f"takes argument {name!r} as a positional argument only")
        raise self._refused(name, f"has no argument {name!r} ({self._list()}){_option_hint(name)}")

    # ---- at the worker -----------------------------------------------------------------------------

    def unbind(self, bound: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """(args, kwargs) of the call. Raises InvalidRequest for what this function cannot be called with."""
        if not bound.keys() <= self._known:
            names = ", ".join(repr(name) for name in bound if name not in self._known)
            raise self._refused(names, f"has no argument {names} ({self._list()}): {_OTHER_VERSION}")
        for name in self.required:
            if name not in bound:
                raise self._refused(name, f"is missing argument {name!r}: {_OTHER_VERSION}")
        if self._is_simple:
            return [], bound
        return self._unbind_all(bound)

    def _unbind_all(self, bound: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        kwargs = {name: value for name, value in bound.items() if name in self.named}
        more = [] if self.var_args is None else bound.get(self.var_args, [])
        args: list[Any] = []
        for number, name in enumerate(self.places):
            if name in self.named and not more:
                break
            if name not in bound and not more and not any(later in bound for later in self.places[number:]):
                break
            args.append(bound[name] if name in bound else self.defaults[name])
            if name in self.named:
                kwargs.pop(name, None)
        if self.var_named is not None:
            kwargs.update(bound.get(self.var_named, {}))
        return [*args, *more], kwargs

    # ---- words -------------------------------------------------------------------------------------

    def _list(self) -> str:
        return f"its parameters: {', '.join(self.names) or 'none'}"

    def _refused(self, argument: str | None, why: str) -> InvalidRequest:
        return InvalidRequest(f"{self.name}() {why}", detail={"field": argument or "arguments"})


_METHOD: Final = ". Its first parameter is 'self', but a method cannot be a task. Use a function or a static method."
_DECORATED: Final = ". If a decorator supplies this argument, set `__signature__` on the decorator's wrapper."
_OTHER_VERSION: Final = "the task was submitted by another version of the code, or manually with the wrong arguments"


def _option_hint(name: str) -> str:
    """Return advice for a submission option that was passed as an argument, or an empty string for other names."""
    if name in SUBMITTED:
        return f". To set the task option, call `.options({name}=...)` before `.submit()`."
    if name in OPTION_HINTS:
        return f". Task options go in `.options(...)`. In tq, use {OPTION_HINTS[name]}."
    return ""


def _named_by(function: Any) -> tuple[str, ...] | None:
    """The names of its parameters; None: it is no plain function, or takes others, too."""
    code = getattr(function, "__code__", None)
    if code is None or code.co_posonlyargcount or code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS):
        return None
    names: tuple[str, ...] = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return names


def _count(number: int, what: str) -> str:
    return f"1 {what}" if number == 1 else f"{number or 'no'} {what}s"
