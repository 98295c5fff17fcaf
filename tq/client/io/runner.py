"""Runs verbs: does what each step asks for until the verb returns; with threads, and by ``await``.

A shell says how a step is done. There are two in each of two places, which run every verb alike: on sockets
(``sync_driver.py``, ``async_driver.py``), and in the simulated world of users' tests.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from tq.client.core import Call, RequestFactory, Subscription
from tq.client.effects import AwaitReply, Effect, Operation, Pause, SendRequest, StartRequest, Subscribe, T
from tq.errors import TqError


class Runner(ABC):
    """For callers that are threads."""

    def run(self, verb: Operation[T]) -> T:
        """Do what a verb asks for until it returns."""
        begun: list[Call] = []
        try:
            step = next(verb)
            while True:
                try:
                    value = self._perform(step, begun)
                except TqError as error:
                    step = verb.throw(error)
                else:
                    step = verb.send(value)
        except StopIteration as stop:
            result: T = stop.value
            begun[:] = [call for call in begun if not call.done]  # the others were waited for
            return result
        finally:
            verb.close()
            if begun:
                self._give_up(begun)

    def _perform(self, step: Effect, begun: list[Call]) -> Any:
        match step:
            case SendRequest(make, deadline_ms):
                return self._await_reply(self._start_call(make, deadline_ms))
            case StartRequest(make, deadline_ms):
                begun.append(self._start_call(make, deadline_ms))
                return begun[-1]
            case AwaitReply(call):
                return self._await_reply(call)
            case Subscribe(subscription, deadline_ms):
                return self._open_subscription(subscription, deadline_ms)
            case Pause(wait_ms):
                return self._pause(wait_ms)

    def _open_subscription(self, subscription: Subscription, deadline_ms: int) -> None:
        call = self.subscribe(subscription, deadline_ms)
        try:
            self._await_reply(call)
        except BaseException:
            self.unsubscribe(subscription)
            raise

    def drop(self, subscription: Subscription) -> None:  # noqa: B027  # not all can
        """Who read it was dropped without ``unsubscribe``: at any time, in the middle of anything. A shell
        that cannot end it then goes on with it."""

    @abstractmethod
    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call: ...
    @abstractmethod
    def unsubscribe(self, subscription: Subscription) -> None: ...
    @abstractmethod
    def _start_call(self, make: RequestFactory, deadline_ms: int | None) -> Call: ...
    @abstractmethod
    def _await_reply(self, call: Call) -> Any:
        """Its reply. Who goes away before gives it up."""

    @abstractmethod
    def _pause(self, wait_ms: int) -> None: ...
    @abstractmethod
    def _give_up(self, calls: list[Call]) -> None:
        """Those that a verb has begun: it waits for none of them any more."""


class AsyncRunner(ABC):
    """For callers that are coroutines."""

    async def run(self, verb: Operation[T]) -> T:
        """Do what a verb asks for until it returns."""
        begun: list[Call] = []
        try:
            step = next(verb)
            while True:
                try:
                    value = await self._perform(step, begun)
                except TqError as error:
                    step = verb.throw(error)
                else:
                    step = verb.send(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            verb.close()
            if begun:
                self._give_up(begun)

    async def _perform(self, step: Effect, begun: list[Call]) -> Any:
        match step:
            case SendRequest(make, deadline_ms):
                return await self._await_reply(self._start_call(make, deadline_ms))
            case StartRequest(make, deadline_ms):
                begun.append(self._start_call(make, deadline_ms))
                return begun[-1]
            case AwaitReply(call):
                return await self._await_reply(call)
            case Subscribe(subscription, deadline_ms):
                return await self._open_subscription(subscription, deadline_ms)
            case Pause(wait_ms):
                return await self._pause(wait_ms)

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
    def _start_call(self, make: RequestFactory, deadline_ms: int | None) -> Call: ...
    @abstractmethod
    async def _await_reply(self, call: Call) -> Any:
        """Its reply. Who goes away before gives it up."""

    @abstractmethod
    async def _pause(self, wait_ms: int) -> None: ...
    @abstractmethod
    def _give_up(self, calls: list[Call]) -> None:
        """Those that a verb has begun: it waits for none of them any more."""
