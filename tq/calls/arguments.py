"""Converts between a call's arguments and a dict of them by parameter name.

A payload has one key for each argument that was passed, positionally or by keyword. A function can therefore reorder
its parameters, and gain new ones with defaults, while tasks are queued. Omitted arguments are not sent, so the worker's
defaults apply. ``*args`` is stored as one list, and ``**kwargs`` as one dict.

A decorator's wrapper can tell both forms apart, so a header records how many arguments its caller passed by position.

``inspect.Signature.bind`` would be ten times slower. This module follows its rules and most of its wording.
"""

import copy
import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

from tq.calls.options import SUBMISSION_OPTIONS
from tq.client.name_hints import OPTION_HINTS
from tq.errors import InvalidRequest
from tq.model.enums import POSITIONAL_HEADER, RUN_HEADER
from tq.serialization.annotations import signature_of
from tq.util.quantities import pluralize

NO_DEFAULT: Final = inspect.Parameter.empty


def check_positional(args: Iterable[Any] | None) -> tuple[Any, ...]:
    """Return the value of an ``args`` option as a tuple. Raises ``TypeError`` if that would split a single value."""
    if args and isinstance(args, str | bytes | Mapping):
        raise TypeError(
            f"`args` must be a tuple or a list, not a {type(args).__name__}. Write `(value,)` for one argument, and "
            "pass keyword arguments as `kwargs`."
        )
    return tuple(args or ())


class Parameters:
    """The parameters of one function.

    Args:
        name: The function's name in error messages.
        injected: The parameters that the worker supplies, which callers cannot pass.
    """

    def __init__(self, function: Callable[..., Any], name: str, injected: Collection[str] = ()) -> None:
        self.name = name
        self._injected = injected  # The parameters that the worker supplies, which callers cannot pass.
        # Advice to append to an error about an argument, if a decorator might supply that argument.
        self.decorator_hint = _DECORATOR_HINT if hasattr(function, "__wrapped__") else ""
        self.var_args: str | None = None
        self.var_kwargs: str | None = None
        self.positional: list[str] = []  # Parameters that can be passed by position.
        self.positional_only: set[str] = set()
        self.keyword: set[str] = set()  # Parameters that can be passed by keyword.
        self.required: list[str] = []
        self.defaults: dict[str, Any] = {}
        self._after_resource: set[str] = set()  # By position, their values would go to an injected parameter.
        has_resource = False
        for parameter in signature_of(function).parameters.values():
            if parameter.name in injected:
                has_resource = True
                continue
            self._add(parameter)
            if has_resource:
                self._after_resource.add(parameter.name)
        # All parameter names: positional, then keyword-only, then `*args` and `**kwargs`.
        self.names = [*self.positional, *sorted(self.keyword - set(self.positional)), *self._variadic_names()]
        self._name_set = frozenset(self.names)
        # Whether every argument can be passed by keyword.
        self._is_simple = not self.positional_only and self.var_args is None and self.var_kwargs is None
        self._wrapper = find_strict_wrapper(function)
        self.is_wrapped = is_wrapped(function)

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

    # ---- At submission -------------------------------------------------------------------------------

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the passed arguments by parameter name. Raises ``InvalidRequest`` if the call would be invalid."""
        bound = dict(zip(self.positional, args, strict=False))
        if len(args) > len(self.positional):
            if self.var_args is None:
                raise self._error(
                    None, f"takes {pluralize(len(self.positional), 'positional argument')}, but got {len(args)}"
                )
            bound[self.var_args] = list(args[len(self.positional) :])
        if kwargs:
            extra: dict[str, Any] = {}
            for name, value in kwargs.items():
                if name not in self.keyword:
                    extra[name] = value
                elif name in bound:
                    raise self._error(name, f"got two values for argument {name!r}")
                else:
                    bound[name] = value
            if extra:
                self._bind_extra_keywords(bound, extra)
        for name in self.required:
            if name not in bound:
                hint = _METHOD_HINT if self.positional[:1] == ["self"] else self.decorator_hint
                hint = hint or (_CONTEXT_HINT if self.positional[:1] == ["ctx"] else "")
                raise self._error(name, f"is missing argument {name!r}{hint}")
        return bound

    def call_with_arguments(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any], omitted: str | None = None
    ) -> Any:
        """Call a key function, such as ``lambda account: account``, with the arguments of a task call.

        If every parameter of the key function has the name of a task parameter, the key function receives only those
        arguments. The task's defaults fill in omitted ones. Otherwise, the key function receives ``args`` and
        ``kwargs`` unchanged. The parameter ``omitted`` has no value yet, so check ``needs_argument`` first.
        """
        names = keyword_parameters(function)
        if names is None or not self.keyword.issuperset(names):
            return function(*args, **kwargs)
        passed = self.bind(args, kwargs) if omitted is None else self.bind_except(args, kwargs, omitted)
        bound = {**self.defaults, **passed}
        return function(**{name: bound[name] for name in names})

    def needs_argument(self, function: Callable[..., Any], name: str) -> bool:
        """Return whether ``call_with_arguments`` passes the argument ``name`` to a key function."""
        return not self.passes_by_name(function) or name in (keyword_parameters(function) or ())

    def passes_by_name(self, function: Callable[..., Any]) -> bool:
        """Return whether ``call_with_arguments`` passes a key function only the arguments that it names."""
        names = keyword_parameters(function)
        return names is not None and self.keyword.issuperset(names)

    def prefer_positional(
        self, args: Iterable[Any], kwargs: Mapping[str, Any], count_max: int | None = None
    ) -> tuple[list[Any], dict[str, Any]]:
        """Return the same call with as many arguments as possible passed by position, up to ``count_max``."""
        positional, keywords = list(args), dict(kwargs)
        for name in self.positional[len(positional) : count_max]:
            if name not in keywords or name in self.positional_only or name in self._after_resource:
                break
            positional.append(keywords.pop(name))
        return positional, keywords

    def find_result_parameter(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], result_to: str | None) -> str:
        """Return the name of the parameter that receives the previous task's result in a chain.

        It is ``result_to`` if that is given, and otherwise the first positional or required parameter that is not in
        ``kwargs``. Raises ``InvalidRequest`` if there is no such parameter.
        """
        if result_to is not None:
            if result_to not in self.names or result_to in self._variadic_names() or result_to in kwargs:
                raise self._error(
                    result_to,
                    f"cannot receive the previous result in `result_to={result_to!r}`: that parameter does not exist "
                    "or "
                    f"already has a value ({self._describe()})",
                )
            return result_to
        for name in (*self.positional, *self.required):
            if name not in kwargs:
                return name
        raise self._error(
            None,
            "has no parameter left for the previous task's result. Add a named parameter. To run it without that "
            "result, use `then(task.task(...))`, or `task.si(...)` in the Celery-compatible API.",
        )

    def bind_except(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], omitted: str) -> dict[str, Any]:
        """Return the passed arguments by name, without the parameter ``omitted``, which gets another task's result.

        A placeholder takes that parameter's place while the call is validated.
        """
        position = self.positional.index(omitted) if omitted in self.positional else None
        if position is not None and position <= len(args):  # The positional arguments reach that parameter.
            args = (*args[:position], None, *args[position:])
        else:
            kwargs = {**kwargs, omitted: None}
        bound = self.bind(args, kwargs)
        del bound[omitted]
        return bound

    def record_form(self, headers: Mapping[str, str], count: int, omitted: str | None) -> dict[str, str]:
        """Return the headers for a call with ``count`` positional arguments, as in ``bind_except``."""
        count = min(count + (omitted in self.positional[: count + 1]), len(self.positional))
        others = {name: value for name, value in headers.items() if name != POSITIONAL_HEADER}
        return others | {POSITIONAL_HEADER: str(count)} if count else others

    def _bind_extra_keywords(self, bound: dict[str, Any], extra: dict[str, Any]) -> None:
        """Bind keywords that match no parameter to ``**kwargs``. Raises ``InvalidRequest`` if the function has none."""
        if self.var_kwargs is not None:
            bound[self.var_kwargs] = extra
            return
        name = next(iter(extra))
        if name in self._injected:
            raise self._error(
                name, f"cannot be submitted with argument {name!r}, because the worker supplies that resource"
            )
        if name in self.positional_only:
            raise self._error(name, f"takes argument {name!r} as a positional argument only")
        raise self._error(name, f"has no argument {name!r} ({self._describe()}){_option_hint(name)}")

    # ---- In the worker -------------------------------------------------------------------------------

    def unbind(
        self, bound: dict[str, Any], headers: Mapping[str, str] | None = None
    ) -> tuple[list[Any], dict[str, Any]]:
        """Convert arguments by name back to ``(args, kwargs)``. Raises ``InvalidRequest`` if they do not match.

        The task's ``headers`` may have the form of the call.
        """
        if not bound.keys() <= self._name_set:
            names = ", ".join(repr(name) for name in bound if name not in self._name_set)
            error = self._mismatch_error(names, f"has no argument {names} ({self._describe()})")
            error.detail["is_unknown"] = True
            raise error
        for name in self.required:
            if name not in bound:
                raise self._mismatch_error(name, f"is missing argument {name!r}")
        call = ([], bound) if self._is_simple else self._unbind_general(bound)
        # A run that has continued as new has other arguments than the recorded call.
        if self.is_wrapped and headers and POSITIONAL_HEADER in headers and RUN_HEADER not in headers:
            count = headers[POSITIONAL_HEADER]
            recorded = self.prefer_positional(*call, int(count) if count.isdecimal() and len(count) < 9 else 0)
            if self._fits_wrapper(*recorded):
                return recorded
        return call if self._wrapper is None else self.adapt_to_wrapper(*call)

    def adapt_to_wrapper(self, args: list[Any], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Pass a call by position only if its decorator needs that, because a wrapper may read ``kwargs["name"]``."""
        if self._fits_wrapper(args, kwargs):
            return args, kwargs
        positional = self.prefer_positional(args, kwargs)
        return positional if self._fits_wrapper(*positional) else (args, kwargs)

    def is_hidden_by_wrapper(self, name: str) -> bool:
        """Return whether a decorator's wrapper has no parameter that could receive this argument."""
        if self._wrapper is None or name in self.positional_only:
            return False
        return not any(
            parameter.name == name or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
            for parameter in self._wrapper.parameters.values()
        )

    def _fits_wrapper(self, args: list[Any], kwargs: dict[str, Any]) -> bool:
        try:
            if self._wrapper is not None:
                self._wrapper.bind(*args, **kwargs | dict.fromkeys(self._injected))
        except TypeError:
            return False
        return True

    def _unbind_general(self, bound: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Rebuild ``(args, kwargs)`` for a function with positional-only parameters, ``*args`` or ``**kwargs``.

        Arguments are passed by keyword where possible. If ``*args`` has values, every parameter before it must be
        passed by position. An omitted parameter that precedes a positional argument is filled with its default.
        """
        kwargs = {name: value for name, value in bound.items() if name in self.keyword}
        extra_args = [] if self.var_args is None else bound.get(self.var_args, [])
        args: list[Any] = []
        for index, name in enumerate(self.positional):
            # This parameter and all later ones can be passed by keyword.
            if name in self.keyword and not extra_args:
                break
            # This parameter and all later ones were omitted, so they keep their defaults.
            if name not in bound and not extra_args and not any(later in bound for later in self.positional[index:]):
                break
            args.append(bound[name] if name in bound else self.defaults[name])
            if name in self.keyword:
                kwargs.pop(name, None)
        if self.var_kwargs is not None:
            kwargs.update(bound.get(self.var_kwargs, {}))
        return [*args, *extra_args], kwargs

    # ---- Error messages ------------------------------------------------------------------------------

    def _describe(self) -> str:
        return f"its parameters: {', '.join(self.names) or 'none'}"

    def _error(self, argument: str | None, problem: str) -> InvalidRequest:
        return InvalidRequest(f"{self.name}() {problem}", detail={"field": argument or "arguments"})

    def _mismatch_error(self, argument: str, problem: str) -> InvalidRequest:
        problem = f"{self.name}() {problem}"
        return InvalidRequest(f"{problem}: {_VERSION_HINT}", detail={"field": argument, "problem": problem})


_METHOD_HINT: Final = (
    ". Its first parameter is 'self', but a method cannot be a task. Use a function or a static method."
)
_CONTEXT_HINT: Final = ". tq passes no context as 'ctx'. Use `tq.current()`, or `resource()` for a dependency."
_DECORATOR_HINT: Final = (
    ". If a decorator supplies this argument, tq still expects it from the caller. Instead, give the parameter the "
    "default `resource()` and register its value with `@app.resource`, or set `__signature__` on the wrapper."
)
_VERSION_HINT: Final = "the task was submitted by another version of the code, or manually with the wrong arguments"


def _option_hint(name: str) -> str:
    """Return advice for a submission option that was passed as an argument, or an empty string for other names."""
    if name in SUBMISSION_OPTIONS:
        return f". To set the task option, call `.options({name}=...)` before `.submit()`."
    if name in OPTION_HINTS:
        return f". Task options go in `.options(...)`. In tq, use {OPTION_HINTS[name]}."
    return ""


def keyword_parameters(function: Any) -> tuple[str, ...] | None:
    """Return a function's parameter names if every one of them can be passed by keyword.

    Return None if it has positional-only parameters, ``*args`` or ``**kwargs``, or is not a plain function.
    """
    code = getattr(function, "__code__", None)
    if code is None or code.co_posonlyargcount or code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS):
        return None
    names: tuple[str, ...] = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return names


# ---- Wrappers ----
#
# Finds the signature of a decorator's wrapper, which ``inspect.signature`` skips.
#
# Only the outermost wrapper is inspected, because it may pass any arguments to the inner ones.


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


# ---- Snapshots ----
#
# Copies the arguments of a call that is submitted later, because the caller may reuse and change its objects.


_IMMUTABLE: Final = frozenset({str, int, float, bool, bytes, type(None)})


def snapshot[T](value: T) -> T:
    """Return a deep copy of a value. An object that cannot be copied, such as one with a lock, is shared instead."""
    try:
        copied: T = _copy(value)
    except RecursionError:  # The value contains itself, which its codec reports.
        return value
    return copied


def _copy(value: Any) -> Any:
    cls = value.__class__
    if cls in _IMMUTABLE:
        return value
    # These cases are several times as fast as `deepcopy`.
    if cls is list or cls is tuple:
        return cls([item if item.__class__ in _IMMUTABLE else _copy(item) for item in value])
    if cls is dict:
        return {key: item if item.__class__ in _IMMUTABLE else _copy(item) for key, item in value.items()}
    try:
        return copy.deepcopy(value)
    except Exception:  # noqa: BLE001  # A class can refuse in any way, as a dict with attribute access does.
        return _copy_items(value) if isinstance(value, dict) else value


def _copy_items(mapping: dict[Any, Any]) -> dict[Any, Any]:
    copied = dict.__new__(mapping.__class__)  # Its own methods may refuse changes.
    dict.update(copied, _copy(dict(mapping)))
    return copied
