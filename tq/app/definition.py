"""A task as it was declared: one function, its name, and how its calls and results become bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any

from tq.app.arguments import Parameters
from tq.app.serialization.annotations import SignatureProxy
from tq.app.serialization.codecs import Codec, Hints, JsonCodec
from tq.app.serialization.list_types import stream_type
from tq.app.serialization.type_hints import resolve_hints
from tq.app.serialization.typed_json import abstract_iterable_type, materialize
from tq.app.workflows.workflow import final_result_hint
from tq.errors import ConfigError, InvalidRequest
from tq.verdicts import Fatal
from tq.worker.handlers import is_async_callable
from tq.worker.resource_marker import requested_resources


class BadArguments(Fatal):
    """The task cannot be run: its payload does not fit the function. No other attempt will change that, unless a worker
    with another version of it makes that one."""

    def __init__(self, error: InvalidRequest, *, may_fit_elsewhere: bool = False) -> None:
        super().__init__(error.message)
        self.may_fit_elsewhere = may_fit_elsewhere


class BadResult(Fatal):
    """The function returned what cannot be carried."""


class Definition:
    """name: the type of its tasks. function: as the user wrote it."""

    def __init__(self, name: str, function: Callable[..., Any], codec: Codec) -> None:
        self.name = name
        self.function = function
        self.codec = codec
        self.is_async = is_async_callable(function)
        self.resources = _find_resources(function)
        self.parameters = Parameters(function, name, self.resources)
        self._partial_hints: dict[
            frozenset[str], Hints
        ] = {}  # of the arguments that are given, by those that are results

    @cached_property
    def _hints(self) -> tuple[Hints, Any]:
        hints, result = resolve_hints(self.function, self.resources)
        return hints, final_result_hint(result)

    @property
    def hints(self) -> Hints:
        return self._hints[0]

    @property
    def result_hint(self) -> Any:
        return self._hints[1]

    @cached_property
    def result_iterable_type(self) -> type | None:
        """What the result is declared as, if that is ``Iterable`` or the like."""
        return abstract_iterable_type(self.result_hint)

    @cached_property
    def _iterable_parameters(self) -> dict[str, type]:
        """Of arguments that are declared as ``Iterable`` and the like; mostly none."""
        return {
            name: promise for name, hint in self.hints.items() if (promise := abstract_iterable_type(hint)) is not None
        }

    def check_declared(self) -> None:
        """Raises ConfigError for a type that can never be carried. Names that are not
        there yet may come: ``check`` asks again."""
        hints, result = resolve_hints(self.function, self.resources)
        self._check(hints, final_result_hint(result), allow_unresolved=True)

    def check(self) -> None:
        """Raises ConfigError if a call or a result could never be carried; a worker begins with this."""
        self._check(self.hints, self.result_hint, allow_unresolved=False)

    def _check(self, hints: Hints, result: Any, *, allow_unresolved: bool) -> None:
        """Not what has a default: it need not be sent."""
        if not isinstance(self.codec, JsonCodec):
            return
        try:
            for name in self.parameters.required:
                if stream_type(hints[name], is_async=True) is not None:
                    continue  # only a group can fill it, an item at a time
                self.codec.check(hints[name], f"argument {name!r}", may_be_unknown=allow_unresolved)
            self.codec.check(result, "the result", may_be_unknown=allow_unresolved)
        except InvalidRequest as error:
            raise ConfigError(f"task {self.name}: {error.message}") from error

    def encode_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, bytes]:
        """(content type, payload). Raises InvalidRequest, naming the argument."""
        bound = self.parameters.bind(args, kwargs)
        self._materialize_iterables(bound)
        if not bound and len(self.hints) == 1:
            self._fill_bytes_default(bound, self.hints)
        return self.codec.encode(bound, self.hints)

    def encode_partial_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], takes: str) -> tuple[str, bytes]:
        """``encode_call``, where the argument ``takes`` is the result of another task."""
        bound = self.parameters.bind_except(args, kwargs, takes)
        self._materialize_iterables(bound)
        hints = self.hints_except(frozenset({takes}))
        if not bound and len(hints) == 1:
            self._fill_bytes_default(bound, hints)
        return self.codec.encode(bound, hints)

    def _materialize_iterables(self, bound: dict[str, Any]) -> None:
        """A generator is refused: a call may be looked at more than once before it is sent."""
        for name, promise in self._iterable_parameters.items():
            if name in bound and not isinstance(bound[name], Iterator):
                bound[name] = materialize(bound[name], promise)

    def hints_except(self, taken: frozenset[str]) -> Hints:
        """The same object each time, as codecs may want it."""
        found = self._partial_hints.get(taken)
        if found is None:
            found = self._partial_hints[taken] = Hints(
                {name: hint for name, hint in self.hints.items() if name not in taken}
            )
        return found

    def _fill_bytes_default(self, bound: dict[str, Any], hints: Hints) -> None:
        """Bytes are carried bare, so a payload cannot say that they were left out."""
        name, hint = next(iter(hints.items()))
        if hint is bytes:
            bound[name] = self.parameters.defaults[name]

    def decode_result(self, data: bytes, content_type: str) -> Any:
        """Raises InvalidRequest if it is not what the function declares."""
        if not data and not content_type:
            return None
        return self.codec.decode(data, content_type, self.result_hint)


def _find_resources(function: Callable[..., Any]) -> dict[str, str]:
    try:
        return requested_resources(SignatureProxy(function))
    except (TypeError, ValueError):  # a callable without a signature, such as some of C
        return {}
