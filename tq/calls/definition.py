"""``Definition``, which holds a task's function and name, and serializes its calls and results."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, reduce
from operator import or_
from typing import Any, NamedTuple, get_args, get_origin

from tq.calls.arguments import Parameters
from tq.calls.resource_marker import requested_resources
from tq.errors import ConfigError, InvalidRequest
from tq.model.workflow_parts import GROUP_MARKERS
from tq.serialization.annotations import SignatureProxy
from tq.serialization.codecs import Codec, Hints, JsonCodec
from tq.serialization.coercion import call_coercing, encode_coercing
from tq.serialization.custom_codecs import guarded
from tq.serialization.dropped_fields import passing_on
from tq.serialization.json_values import SCALARS
from tq.serialization.list_types import stream_type
from tq.serialization.resolve_hints import resolve_hints
from tq.serialization.typed_json import abstract_iterable_type, materialize
from tq.serialization.unions import is_union, union_members
from tq.util.event_loop import is_async_callable
from tq.util.libraries import find_message_format
from tq.util.running_task import may_be_replayed
from tq.verdicts import Fatal
lazy from tq.calls.identity import ArgumentRule
lazy from tq.serialization.type_hashes import hash_result_type


class BadArguments(Fatal):
    """The task's payload does not match the function's signature, so retrying on this worker cannot help.

    ``may_fit_elsewhere`` is true if a worker with another version of the function might accept the payload.
    """

    __module__ = "tq.app.definition"  # Task errors and step records store this path.

    def __init__(self, error: InvalidRequest, *, may_fit_elsewhere: bool = False) -> None:
        super().__init__(error.message)
        # For an error in the payload itself, which names a field, the caller decides whether any version can match.
        self.needs_newer_code = needs_newer_code(error) and (may_fit_elsewhere or "field" not in error.detail)
        self.may_fit_elsewhere = may_fit_elsewhere or self.needs_newer_code or _needs_another_codec(error)


def needs_newer_code(error: BaseException | None) -> bool:
    """Return whether the error or its cause rejects a parameter or field that this version of the code lacks."""
    return isinstance(error, InvalidRequest) and (error.detail.get("is_unknown") or needs_newer_code(error.__cause__))


def reject_foreign_message(name: str, payload: bytes) -> None:
    """Raise ``BadArguments`` if another library sent this payload, which the task ``name`` has failed to decode."""
    if (messages := find_message_format(payload)) and (problem := messages.explain_misdelivery(name, payload)):
        raise BadArguments(InvalidRequest(problem), may_fit_elsewhere=True) from None


def _needs_another_codec(error: BaseException | None) -> bool:
    """Return whether the error or its cause rejects a content type that the codec of another version may write.

    Text is excluded, because it is typical of a payload that was written manually.
    """
    if not isinstance(error, InvalidRequest):
        return False
    content_type = error.detail.get("content_type")
    return _needs_another_codec(error.__cause__) if content_type is None else not content_type.startswith("text/")


class BadResult(Fatal):
    """The function returned a value that cannot be serialized, or a workflow whose result it cannot read."""

    __module__ = "tq.app.definition"  # Task errors and step records store this path.

    @property
    def may_fit_elsewhere(self) -> bool:  # type: ignore[override]
        return needs_newer_code(self.__cause__)

    needs_newer_code = may_fit_elsewhere


class DeferredResult:
    """The base class of workflows. A task that returns one finishes with that workflow's result."""

    @staticmethod
    def result_hint_for(type_arguments: tuple[Any, ...]) -> Any:
        """Return the type of the result, given the type arguments in an annotation such as ``Workflow[int]``."""
        return type_arguments[0] if type_arguments else Any


class Definition:
    """A declared function with its name (the task type), parameters, type hints and codec."""

    enforces_signature = True
    """Whether every submitted call must match ``parameters``."""
    is_durable = False
    """Whether ``App.durable_task`` declared the function."""
    may_wait = True
    """Whether the function may sleep durably and wait, which replays it. A plain ``@app.task`` may not."""
    wait_for_cleanup = True
    """The option of ``App.durable_task``. Any other function has it unless it declares ``undo_after``."""
    assumes_asyncio = False
    """Whether the function runs on asyncio only because neither it nor its app has a ``runtime``."""
    pause_on: Callable[..., bool] | None = None
    """Pauses the durable task if an error matches the option of that name (see ``StepLog.pause_at_error``)."""

    batch_size = 1
    """The number of tasks that one call of the function can serve."""

    def __init__(self, name: str, function: Callable[..., Any], codec: Codec) -> None:
        self.name = name
        self.function = function
        self.codec = codec
        self.is_async = is_async_callable(function)
        # The parameters whose values the worker injects, each with the name of its resource.
        self.resources = _find_resources(function)
        self.parameters = Parameters(function, name, self.resources)
        self._partial_hints: dict[frozenset[str], Hints] = {}  # The cache of `hints_except`.

    @cached_property
    def _hints(self) -> tuple[Hints, Any]:
        return self.resolve_hints()

    def resolve_hints(self) -> tuple[Hints, Any]:
        """Return the parameter types and the result type.

        A function that returns a ``Workflow[T]`` finishes with that workflow's result, so its result type is ``T``.
        """
        hints, result = resolve_hints(self.function, self.resources)
        return hints, _final_result_hint(result)

    @cached_property
    def hints(self) -> Hints:
        """The types of the parameters that callers pass, by name."""
        return self._hints[0]

    @property
    def result_hint(self) -> Any:
        """The type of the task's result."""
        return self._hints[1]

    @property
    def result_hash(self) -> str:
        """A hash of the structure of the result type."""
        return hash_result_type(self.name, self.result_hint)

    @cached_property
    def result_iterable_type(self) -> type | None:
        """The abstract result type (``Iterable``, ``Collection`` or ``Sequence``), or None for any other result type.

        A function with such a result type may return a generator or a range, which must be converted to a list before
        it is serialized.
        """
        return abstract_iterable_type(self.result_hint)

    @cached_property
    def _iterable_parameters(self) -> dict[str, type]:
        """The abstract type of each parameter that is declared as ``Iterable``, ``Collection`` or ``Sequence``."""
        return {
            name: iterable_type
            for name, hint in self.hints.items()
            if (iterable_type := abstract_iterable_type(hint)) is not None
        }

    @cached_property
    def argument_rule(self) -> ArgumentRule:
        """The rule that decides whether two calls of this function have the same arguments."""
        return ArgumentRule(self)

    def check_declared(self) -> None:
        """Raise ``ConfigError`` if a parameter or the result has a type that can never be serialized.

        This runs when the task is declared. A type hint may then name a class that the module defines further down, so
        undefined names are allowed. ``check`` rejects them when a worker starts.
        """
        self._check(*self.resolve_hints(), allow_unresolved=True)

    def check_payload(self, payload: bytes, content_type: str, inputs: Iterable[str]) -> None:
        """Raise an error if a worker would reject a payload. ``inputs`` are the task's encoded result parameters."""
        supplied = frozenset([encoded.lstrip(GROUP_MARKERS) for encoded in inputs if encoded])
        bound = self.codec.decode(payload, content_type, self.hints_except(supplied) if supplied else self.hints)
        self.parameters.unbind(bound | dict.fromkeys(supplied, ()))

    def check_options(self, options: Mapping[str, Any]) -> None:
        """Raise ``InvalidRequest`` for a submission option that this kind of function cannot have."""
        if self.wait_for_cleanup and options.get("undo_after") and not may_be_replayed():
            remedy = "`wait_for_cleanup=False`" if self.is_durable else "`undo_after`"
            raise InvalidRequest(
                f"task {self.name} cannot have `undo_after={options['undo_after']}`, because `wait_for_cleanup` starts "
                f"its compensations without a delay. Remove `undo_after`, or declare the task with {remedy}",
                detail={"field": "undo_after"},
            )
        if not self.wait_for_cleanup and options.get("order_key") is not None and not may_be_replayed():
            cause = "`wait_for_cleanup=False`" if self.is_durable else "`undo_after`"
            raise InvalidRequest(
                f"task {self.name} cannot have both `order_key` and {cause}, because its compensations could then undo "
                f"the work of a later task with that key. Remove {cause}, and give its steps a long `retry=`",
                detail={"field": "order_key"},
            )

    def check(self) -> None:
        """Raise ``ConfigError`` if the arguments or the result can never be serialized.

        Workers call this at startup.
        """
        self._check(self.hints, self.result_hint, allow_unresolved=False)

    def _check(self, hints: Hints, result: Any, *, allow_unresolved: bool) -> None:
        """Raise ``ConfigError`` if the JSON codec cannot serialize the result type or a required parameter's type.

        Other codecs are not checked. A parameter with a default is not checked either, because callers may always omit
        it. With ``allow_unresolved``, a type hint may use a name that is not defined yet.
        """
        if not isinstance(self.codec, JsonCodec):
            return
        values = [
            (hints[name], f"argument {name!r}", self.parameters.decorator_hint)
            for name in self.parameters.required
            if stream_type(hints[name], is_async=True) is None  # Callers never serialize a stream of a group's results.
        ]
        for hint, subject, advice in [*values, (result, "the result", "")]:
            try:
                self.codec.check(hint, subject, may_be_unknown=allow_unresolved)
            except InvalidRequest as error:
                raise ConfigError(f"task {self.name}: {error.message}{advice}") from error

    def encode_call(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], result_to: str | None = None
    ) -> tuple[str, bytes]:
        """Serialize a call without ``result_to``, the parameter that receives another task's result.

        Return ``(content type, payload)``. Raises ``InvalidRequest`` for an invalid argument.
        """
        return call_coercing(guarded(self.codec).encode, *self.bind_call(args, kwargs, result_to))[1]

    def bind_call(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], result_to: str | None = None
    ) -> tuple[dict[str, Any], Hints]:
        """Return the arguments and their types by name, as the codec receives them, except ``result_to``."""
        if result_to is None:
            bound, hints = self.parameters.bind(args, kwargs), self.hints
        else:
            bound = self.parameters.bind_except(args, kwargs, result_to)
            hints = self.hints_except(frozenset({result_to}))
        if self._iterable_parameters:
            self._materialize_iterables(bound)
        if not bound and len(hints) == 1:
            self._fill_bytes_default(bound, hints)
        return bound, hints

    def _materialize_iterables(self, bound: dict[str, Any]) -> None:
        """Replace iterable arguments, such as ranges, with lists in ``bound``, so that they can be serialized.

        ``bound`` maps parameter names to arguments. A call may be serialized more than once before it is sent, and an
        iterator would be empty the second time. Iterators are therefore left unchanged, and the codec rejects them.
        """
        for name, iterable_type in self._iterable_parameters.items():
            if name in bound and not isinstance(bound[name], Iterator):
                bound[name] = materialize(bound[name], iterable_type)

    def hints_except(self, excluded: frozenset[str]) -> Hints:
        """Return the types of all parameters except those named in ``excluded``.

        Codecs cache their work for each ``Hints`` object. Repeated calls therefore return the same object instead of an
        equal one.
        """
        hints = self._partial_hints.get(excluded)
        if hints is None:
            hints = self._partial_hints[excluded] = Hints(
                {name: hint for name, hint in self.hints.items() if name not in excluded}
            )
        return hints

    def _fill_bytes_default(self, bound: dict[str, Any], hints: Hints) -> None:
        """Pass the default explicitly if the function's only parameter is ``bytes`` and the caller omitted it.

        Such an argument is sent as the raw payload, where an omitted value would look like an empty one.
        """
        name, hint = next(iter(hints.items()))
        if hint is bytes:
            bound[name] = self.parameters.defaults[name]

    def decode_call(self, payload: bytes, content_type: str, hints: Hints) -> dict[str, Any]:
        """Deserialize a call to its arguments by parameter name."""
        return dict(guarded(self.codec).decode(payload, content_type, hints))

    def encode_result(self, value: Any) -> tuple[str, bytes]:
        """Serialize a result, and return ``(content type, data)``. Raises ``InvalidRequest`` for an invalid one."""
        if value.__class__ in SCALARS:  # This common case contains no model.
            return encode_coercing(guarded(self.codec), value, self.result_hint)
        with passing_on():
            return encode_coercing(guarded(self.codec), value, self.result_hint)

    def decode_result(self, data: bytes, content_type: str) -> Any:
        """Deserialize a result. Raises ``InvalidRequest`` if it does not match the declared type."""
        # A task that returns None may store an empty result.
        if not data and not content_type:
            return None
        return guarded(self.codec).decode(data, content_type, self.result_hint)


class TaskCall(NamedTuple):
    """One call of a task. The parameter ``result_to``, if any, receives an earlier task's result."""

    definition: Definition
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    result_to: str | None = None

    def bind(self) -> tuple[dict[str, Any], Hints]:
        """Return the arguments and their types by parameter name, as the codec receives them."""
        return self.definition.bind_call(self.args, self.kwargs, self.result_to)


def _find_resources(function: Callable[..., Any]) -> dict[str, str]:
    """Return the resource name for each parameter whose default is ``tq.resource(...)``."""
    try:
        return requested_resources(SignatureProxy(function))
    except TypeError, ValueError:  # Some callables, such as those written in C, have no signature.
        return {}


def _final_result_hint(hint: Any) -> Any:
    """Return the type of a task's final result, in which each workflow is replaced with the type of its result."""
    if is_union(hint):
        return reduce(or_, map(_final_result_hint, union_members(hint)))
    cls = get_origin(hint) or hint
    return cls.result_hint_for(get_args(hint)) if isinstance(cls, type) and issubclass(cls, DeferredResult) else hint
