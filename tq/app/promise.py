"""What a person, an event or another program will say: a task that no worker runs, and that whoever knows the result
completes.

    allowed = app.promise("allowed", bool, queue="support")

    if await allowed.task("May I?"): ...       # a question of this run
    await delivered.task(key=order)            # one for all who name this key
    delivered.complete(order, Delivery("ana"))

Its type goes with it as JSON Schema, for who answers elsewhere.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, TypedDict, TypeVar

from tq import limits
from tq.app.definition import Definition
from tq.app.handle import TaskHandle
from tq.app.options import check_names
from tq.app.references import Shared, place_of
from tq.app.task import BoundTask
from tq.app.values.codecs import JsonCodec
from tq.app.values.schemas import schema_of
from tq.app.workflows.workflow import Workflow
from tq.client.ids import promise_id, to_text
from tq.client.specs import TaskSpec
from tq.errors import InvalidState
from tq.words import ANSWER_HEADER, KEY_HEADER

if TYPE_CHECKING:
    from tq.app.app import App

R = TypeVar("R")
SCHEMA_BYTES_MAX: Final = limits.HEADERS_BYTES_MAX // 2


class PromiseOptions(TypedDict, total=False):
    """Of ``app.promise``: as those of a task, where they make sense without a worker.

    Attributes:
        queue: where it waits. Who may submit to it may answer.
        expires_in: seconds until it is given up, a year unless given.
        result_ttl: seconds the answer is kept.
        tags: texts to find it by.
        headers: texts for who answers.
    """

    queue: str
    expires_in: float | None
    result_ttl: float | None
    tags: Iterable[str]
    headers: Mapping[str, str]


class Promise(Shared, Generic[R]):
    """Something that will be said by somebody. ``R`` is its type. Made by ``app.promise``."""

    def __init__(self, app: App, name: str, hint: Any, options: Mapping[str, Any]) -> None:
        check_names("app.promise()", options, frozenset(PromiseOptions.__annotations__))
        self._app = app
        self.name = name
        self.queue = str(options.get("queue") or "default")
        definition = Definition(name, _asking(name, hint), app.codec)
        definition.check_declared()
        headers = dict(options.get("headers") or {})
        if isinstance(app.codec, JsonCodec):
            schema = json.dumps(schema_of(definition.result_hint), separators=(",", ":"))
            headers |= {ANSWER_HEADER: schema} if len(schema) <= SCHEMA_BYTES_MAX else {}
        self._question = _Question(app, definition, {**options, "headers": headers, "promise": True}, self)
        self._question.check()
        self.stands_as = ""

    def __repr__(self) -> str:
        return f"<Promise {self.name}>"

    def __reduce__(self) -> str:
        """By its name in a module."""
        self.__module__, self.stands_as = place_of(self, (self.__module__, self.stands_as))
        return self.stands_as

    def task(self, question: Any = None, /, *, key: str | None = None) -> Workflow[R]:
        """A question, to await. Two that ask the same are two. With a ``key`` there is one for all who name it, also
        for who answers before anybody asks.

        Raises:
            InvalidRequest: the question or the key cannot be carried.
        """
        asked = {} if question is None else {"question": question}
        return _Asked(self.question(key).task(**asked).nodes)

    def handle(self, *, key: str) -> TaskHandle[R]:
        """Of the one with this key, whether it is there yet or not. Nothing is asked. By an id: ``app.handle``."""
        return self._question.handle(promise_id(self.queue, self.name, key))

    def complete(self, key: str, result: R) -> bool:
        """Say it to all who wait for this key, or will. False: it was said before.

        Raises:
            Conflict: another answer came first. InvalidRequest: it is not of the declared type.
        """
        spec, data, content_type = self._said(key, result)
        return self._app.client.complete(spec, data, content_type=content_type)

    async def acomplete(self, key: str, result: R) -> bool:
        """``complete`` from a coroutine."""
        spec, data, content_type = self._said(key, result)
        is_new: bool = await self._app.ask("complete", spec, data, content_type=content_type)
        return is_new

    def _said(self, key: str, result: R) -> tuple[TaskSpec, bytes, str]:
        """The promise goes with its answer, since it may not be there yet."""
        content_type, data = self.encoded(result)
        return self.question(key).spec(), data, content_type

    def question(self, key: str | None) -> BoundTask[..., Any]:
        """What is submitted for it."""
        return self._question if key is None else self._question.named(key)

    def encoded(self, result: R) -> tuple[str, bytes]:
        """(content type, bytes). Raises InvalidRequest."""
        definition = self._question.definition
        return definition.codec.encode(result, definition.result_hint)


class _Asked(Workflow[R]):
    def __bool__(self) -> bool:
        """A forgotten ``await`` would be a yes."""
        raise InvalidState(f"{self.name}.task() is the question, not its answer: await it, or call its result()")


class _Question(BoundTask[..., Any]):
    """What is submitted for a promise."""

    def __init__(self, app: App, definition: Definition, options: Mapping[str, Any], promise: Promise[Any]) -> None:
        super().__init__(app, definition, options)
        self._promise = promise

    def __reduce__(self) -> Any:
        return _question_of, (self._promise, self.chosen.get("headers", {}).get(KEY_HEADER))

    def named(self, key: str) -> _Question:
        id = promise_id(self.queue, self.name, key)
        headers = {**self.chosen["headers"], KEY_HEADER: key}
        return _Question(
            self.app, self.definition, {**self.chosen, "id": to_text(id), "headers": headers}, self._promise
        )


def _question_of(promise: Promise[Any], key: str | None) -> BoundTask[..., Any]:
    return promise.question(key)


def _asking(name: str, hint: Any) -> Callable[..., Any]:
    """A function that declares what is asked and what is answered. Nobody calls it."""

    def ask(question: Any = None) -> Any: ...

    ask.__name__ = ask.__qualname__ = name
    ask.__annotations__ = {"question": Any, "return": hint}
    return ask
