"""``step``, which stores a function's result so that a replay of the task does not call the function again.

Outside a worker, a step calls its function and stores nothing.
"""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Concatenate, Never, Protocol, cast, overload

from tq.app.task import BoundTask
from tq.attempt.programming_errors import misplaced_call_error
from tq.calls.effects import run_effects
from tq.calls.interfaces import codecs_of
from tq.calls.limit import Limit
from tq.client.task_records import Retry
from tq.durable.operations.step import AwaitedStep, BaseStep, BlockingStep
from tq.durable.operations.step_call import StepKey
from tq.durable.operations.undo import find_compensated_step, is_undo
from tq.serialization.class_paths import decode
from tq.serialization.codecs import DEFAULT_CODEC
from tq.serialization.custom_codecs import ResultDecoder
from tq.system import RealRandom
from tq.util.event_loop import is_async_callable
from tq.util.running_task import CURRENT_STEP
from tq.util.units import Seconds
from tq.worker.context import CURRENT, AttemptContext, current


class _DeclaredStep[**P, R](BaseStep[P, R]):
    """The members that ``Step`` and ``AsyncStep`` share."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind the step to an instance, so that ``@step`` works on methods."""
        # The step was accessed on the class, or it wraps a callable that cannot be bound like a method.
        if instance is None or not hasattr(self.function, "__get__"):
            return self
        return type(self)(self.function.__get__(instance, owner), self.key, self.undo, **self._options)

    def result(self) -> R | None:
        """Return the result of the step that is being compensated. Call this inside the step's ``undo`` task.

        Returns:
            The stored result, or None if there is none. An interrupted step has no result although it may have had an
            effect, so find that effect by ``current().step_id``.

        Raises:
            InvalidState: The step has no ``undo``, or the current task is not a compensation.
            NotInHandler: No task is running in this context.
        """
        context = cast("AttemptContext", current())
        if self.undo is None or not is_undo(context):
            raise misplaced_call_error(
                f"cannot call `result()` on step {self.identity.name} here: it is available only inside the step's "
                "`undo` task"
            )
        # Look the step up once and cache it. The cached list holds that step, or is empty if the step has no result.
        if context.compensated_steps is None:
            context.compensated_steps = run_effects(find_compensated_step(self.undo.app, context))
        if not context.compensated_steps:
            return None
        step_info = context.compensated_steps[0]
        return_type = self.identity.definition.result_hint
        # The step's task may have another codec than its compensation.
        decoder = ResultDecoder(context.codec or DEFAULT_CODEC, codecs_of(self.undo.app))
        value: R = decode(decoder, step_info.result_content_type or "", step_info.result or b"", return_type)
        return value

    def _standalone_context(self) -> AbstractContextManager[None]:
        return standalone_context(self.identity.name)


class Step[**P, R](_DeclaredStep[P, R], BlockingStep[P, R]):
    """A step that wraps a ``def`` function. Call it with the function's arguments."""

    if TYPE_CHECKING:
        # The overloads that return `Any` are for a step that is not a method, such as a dataclass's field. Two of
        # them must declare the same `self`, or mypy would not check a method whose signature contains `Any`.
        @overload
        def __get__(self, instance: None, owner: type | None = None) -> Any: ...
        @overload
        def __get__[S, **Q](
            self: Callable[Concatenate[S, Q], R], instance: S, owner: type | None = None
        ) -> Step[Q, R]: ...
        @overload
        def __get__[S, **Q](
            self: Callable[Concatenate[S, Q], R], instance: object, owner: type | None = None
        ) -> Any: ...
        @overload
        def __get__(self: Callable[[], R], instance: object, owner: type | None = None) -> Any: ...
        def __get__(self, instance: object, owner: type | None = None) -> Any: ...


class AsyncStep[**P, R](_DeclaredStep[P, R], AwaitedStep[P, R]):
    """A step that wraps an ``async def`` function. Call it with the function's arguments, and await the result."""

    if TYPE_CHECKING:

        @overload
        def __get__(self, instance: None, owner: type | None = None) -> Any: ...
        @overload
        def __get__[S, **Q](
            self: Callable[Concatenate[S, Q], Coroutine[Any, Any, R]], instance: S, owner: type | None = None
        ) -> AsyncStep[Q, R]: ...
        @overload
        def __get__[S, **Q](
            self: Callable[Concatenate[S, Q], Coroutine[Any, Any, R]], instance: object, owner: type | None = None
        ) -> Any: ...
        @overload
        def __get__(self: Callable[[], Coroutine[Any, Any, R]], instance: object, owner: type | None = None) -> Any: ...
        def __get__(self, instance: object, owner: type | None = None) -> Any: ...


class StepDecorator(Protocol):
    """The decorator that ``step(key=...)`` returns."""

    # Without this overload, pyright would take a `def` function that returns `Any` for a coroutine function.
    @overload
    def __call__[**P](self, function: Callable[P, Never], /) -> Step[P, Any]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__[**P, R](self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncStep[P, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Step[P, R]: ...


@overload
def step[**P](function: Callable[P, Never], /) -> Step[P, Any]: ...  # type: ignore[overload-overlap]


@overload
def step[**P, R](function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncStep[P, R]: ...  # type: ignore[overload-overlap]


@overload
def step[**P, R](function: Callable[P, R], /) -> Step[P, R]: ...


@overload
def step(
    *,
    key: StepKey | None = None,
    undo: BoundTask[..., Any] | None = None,
    name: str | None = None,
    retry: Retry | None = None,
    timeout: Seconds | None = None,
    limits: Sequence[Limit] | None = None,
) -> StepDecorator: ...


def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    key: StepKey | None = None,
    undo: BoundTask[..., Any] | None = None,
    name: str | None = None,
    retry: Retry | None = None,
    timeout: Seconds | None = None,
    limits: Sequence[Limit] | None = None,
) -> Any:
    """Make a function a step of a durable task, as ``@step`` or ``step(function)(...)``.

    tq stores the result of each call. When the task is replayed after a failure, a crash or a wait, the call returns
    the stored result without running the function. Put side effects and non-deterministic work (time, randomness,
    queries) into steps. Outside a worker, a step is an ordinary function call.

    A step runs at least once: it runs again if it raises, or if its worker dies before the result is stored.
    ``current().step_id`` is the same each time, so pass it to external services as an idempotency key.

    A call is identified by the function's name and its arguments (or ``key``). If you change either, an unfinished
    task pauses instead of running the step again. That includes a step that has failed or was interrupted.

    Args:
        function: A ``def`` or ``async def`` function whose result can be serialized like a task's result.
        key: The value that identifies a call, in place of the call's arguments. You can also pass a function that
            computes the value from some or all of the arguments. Use a key for arguments that are large, not
            serializable, or different in each run.
        undo: The compensation: a task with the same parameters as the function. If the durable task does not complete,
            tq submits the compensations of its steps in reverse order. Send ``current().step_id`` as the request's
            idempotency key, and undo by that key, in a way that also defeats a request that arrives late.
        name: Identifies the step instead of the function's qualified name. After you rename a function, pass its old
            name, so that unfinished tasks still find their stored results.
        retry: The policy for trying the step again when it raises. Every try has the same ``step_id``, and the task
            sees only the last try's error. The count of failed tries survives crashes. A long backoff suspends the
            task. Defaults to one try.
        timeout: The time limit for one try, in seconds, after which the try fails with ``TimeoutError``. A ``def`` step
            with a timeout runs in its own thread, which may still be blocked when the next try starts.
        limits: The limits from ``App.limit`` to charge before each try. A step that must wait for them suspends the
            task. The step's ``timeout`` starts after that wait, and a replayed step is free.

    Returns:
        A callable with the function's signature. Without ``function``, a decorator that returns one.

    Raises:
        InvalidRequest: The function has no stable name (it is a lambda or a nested function, for example), and
            neither ``name`` nor ``key`` was given. Or ``retry``, ``timeout`` or ``limits`` is invalid.

    Example:
        ```python
        @step
        def charge(order: str, cents: int) -> str:
            return bank.charge(cents, idempotency_key=current().step_id)

        @app.durable_task
        def sell(order: str, cents: int) -> None:
            receipt = charge(order, cents)
            send_receipt(order, receipt)  # if this raises, the retry reuses the stored receipt
        ```
    """

    def declare(function: Callable[..., Any]) -> BaseStep[..., Any]:
        step_class = AsyncStep if is_async_callable(function) else Step
        return step_class(function, key, undo, name=name, retry=retry, timeout=timeout, limits=limits)

    return declare if function is None else declare(function)


@contextmanager
def standalone_context(name: str) -> Iterator[None]:
    """Provide a placeholder context while a step runs outside a worker, as in a unit test.

    The step can then call ``current()`` as usual, but nothing is sent to a broker. An existing context is kept.
    """
    if CURRENT.get(None) is not None:
        yield
        return
    # One random ID serves as both the placeholder task's ID and ``current().step_id``.
    id = RealRandom().bytes(16)
    with CURRENT.set(AttemptContext(id, name, "", 1, 0, 0, None, {})), CURRENT_STEP.set(lambda: id):
        yield
