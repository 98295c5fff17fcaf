"""The base classes that run an operation by performing its effects, in blocking and asynchronous form.

Subclasses define how each effect is performed. ``sync_driver`` and ``async_driver`` use sockets, and ``tq.testing``
uses its simulated cluster. All of them run every operation in the same way.
"""

from abc import ABC, abstractmethod
from itertools import filterfalse
from operator import attrgetter
from typing import Any

from tq.client.effects import AwaitReply, Effect, Operation, Pause, SendRequest, StartRequest, Subscribe
from tq.client.requests import Call, RequestFactory, Subscription
from tq.errors import TqError
from tq.util.suggested_commands import address_commands

_is_done = attrgetter("done")


class Runner(ABC):
    """A base class that runs client operations (generators that yield I/O requests, called effects) by blocking."""

    @property
    def address(self) -> str | None:
        """The address of the broker that was tried most recently, or None."""
        return None

    def run[T](self, operation: Operation[T]) -> T:
        """Run a client operation (a generator that yields I/O requests), and return its result.

        The result of each I/O request is sent back into the generator, and a ``TqError`` is raised inside it. Broker
        requests that are still pending at the end are dropped.
        """
        started_calls: list[Call] = []
        try:
            effect = next(operation)
            while True:
                try:
                    value = self._perform(effect, started_calls)
                except TqError as error:
                    effect = operation.throw(error)
                else:
                    effect = operation.send(value)
        except StopIteration as stop:
            result: T = stop.value
            started_calls[:] = filterfalse(_is_done, started_calls)  # Finished calls need no cleanup.
            return result
        except TqError as error:
            _add_address(error, self.address)
            raise
        finally:
            operation.close()
            if started_calls:
                self._give_up(started_calls)

    def _perform(self, effect: Effect, started_calls: list[Call]) -> Any:
        """Perform one I/O request (effect) that a client operation yielded, and return its result.

        ``StartRequest`` does not wait for the reply. Its call is added to ``started_calls``, so that ``run`` can drop
        it if the operation ends early.
        """
        match effect:
            case SendRequest(make_request, deadline_ms):
                return self._await_reply(self._start_call(make_request, deadline_ms))
            case StartRequest(make_request, deadline_ms):
                started_calls.append(self._start_call(make_request, deadline_ms))
                return started_calls[-1]
            case AwaitReply(call):
                return self._await_reply(call)
            case Subscribe(subscription, deadline_ms):
                return self._open_subscription(subscription, deadline_ms)
            case Pause(wait_ms):
                return self._pause(wait_ms)

    def _open_subscription(self, subscription: Subscription, deadline_ms: int) -> None:
        """Subscribe and wait for the confirmation. Unsubscribe if that fails or is interrupted."""
        call = self.subscribe(subscription, deadline_ms)
        try:
            self._await_reply(call)
        except BaseException:
            self.unsubscribe(subscription)
            raise

    def drop(self, subscription: Subscription) -> None:  # noqa: B027  # Overriding is optional.
        """End a subscription whose event iterator was garbage-collected without being closed.

        The garbage collector can call this on any thread, in the middle of any other code. By default, this does
        nothing, and the subscription stays open. A subclass overrides it only if it can safely unsubscribe at such a
        moment.
        """

    @abstractmethod
    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call: ...
    @abstractmethod
    def unsubscribe(self, subscription: Subscription) -> None: ...
    @abstractmethod
    def _start_call(self, make_request: RequestFactory, deadline_ms: int | None) -> Call: ...
    @abstractmethod
    def _await_reply(self, call: Call) -> Any:
        """Wait for a call's reply. If the wait is interrupted, give up the call."""

    @abstractmethod
    def _pause(self, wait_ms: int) -> None: ...
    @abstractmethod
    def _give_up(self, calls: list[Call]) -> None:
        """Give up calls that an operation started and no longer waits for."""


class AsyncRunner(ABC):
    """A base class that runs client operations (generators that yield I/O requests, called effects) with ``await``."""

    @property
    def address(self) -> str | None:
        """The address of the broker that was tried most recently, or None."""
        return None

    async def run[T](self, operation: Operation[T]) -> T:
        """Run a client operation (a generator that yields I/O requests), and return its result."""
        started_calls: list[Call] = []
        try:
            effect = next(operation)
            while True:
                try:
                    value = await self._perform(effect, started_calls)
                except TqError as error:
                    effect = operation.throw(error)
                else:
                    effect = operation.send(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        except TqError as error:
            _add_address(error, self.address)
            raise
        finally:
            operation.close()
            if started_calls:
                self._give_up(started_calls)

    async def _perform(self, effect: Effect, started_calls: list[Call]) -> Any:
        match effect:
            case SendRequest(make_request, deadline_ms, latest_ms):
                call = self._start_call(make_request, deadline_ms)
                if latest_ms:
                    self._allow_postponement(call, latest_ms)
                return await self._await_reply(call)
            case StartRequest(make_request, deadline_ms):
                started_calls.append(self._start_call(make_request, deadline_ms))
                return started_calls[-1]
            case AwaitReply(call):
                return await self._await_reply(call)
            case Subscribe(subscription, deadline_ms):
                return await self._open_subscription(subscription, deadline_ms)
            case Pause(wait_ms):
                return await self._pause(wait_ms)

    def _allow_postponement(self, call: Call, latest_ms: int) -> None:  # noqa: B027  # Simulated links are not slow.
        """Let transfers of large messages postpone a call's deadline up to ``latest_ms``."""

    async def _open_subscription(self, subscription: Subscription, deadline_ms: int) -> None:
        call = self.subscribe(subscription, deadline_ms)
        try:
            await self._await_reply(call)
        except BaseException:
            self.unsubscribe(subscription)
            raise

    @abstractmethod
    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call: ...
    @abstractmethod
    def unsubscribe(self, subscription: Subscription) -> None: ...
    @abstractmethod
    def _start_call(self, make_request: RequestFactory, deadline_ms: int | None) -> Call: ...
    @abstractmethod
    async def _await_reply(self, call: Call) -> Any:
        """Wait for a call's reply. If the wait is cancelled, give up the call."""

    @abstractmethod
    async def _pause(self, wait_ms: int) -> None: ...
    @abstractmethod
    def _give_up(self, calls: list[Call]) -> None:
        """Give up calls that an operation started and no longer waits for."""


def _add_address(error: TqError, address: str | None) -> None:
    """Make the commands that the error suggests reach an embedded queue."""
    if (message := address_commands(error.message, address)) != error.message:
        error.message, error.args = message, (message,)
