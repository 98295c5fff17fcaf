"""Promises: values that a person or another program supplies to a waiting task.

A promise is stored as a task that no worker runs. Its type is attached as a JSON Schema, for callers that complete it
without access to the app's code.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, TypedDict, TypeVar

from tq import limits
from tq.app.definition import Definition
from tq.app.handle import TaskHandle
from tq.app.import_paths import Shared, place_of
from tq.app.serialization.codecs import JsonCodec
from tq.app.serialization.json_schema import schema_of
from tq.app.task import BoundTask
from tq.app.workflows.workflow import Workflow
from tq.client.ids import promise_id, to_text
from tq.client.name_hints import check_names
from tq.client.specs import TaskSpec
from tq.errors import InvalidState
from tq.model.enums import ANSWER_HEADER, KEY_HEADER

if TYPE_CHECKING:
    from tq.app.app import App

R = TypeVar("R")
SCHEMA_BYTES_MAX: Final = limits.HEADERS_BYTES_MAX // 2


class PromiseOptions(TypedDict, total=False):
    """The options of ``App.promise``.

    Attributes:
        queue: The queue that holds the promise. Anyone who may submit to this queue may complete the promise. Defaults
            to ``"default"``.
        expires_in: How many seconds the promise stays open before it expires. Defaults to one year.
        result_ttl: How many seconds the promise's value is kept.
        tags: Strings by which you can search for the promise.
        headers: String metadata for the person or program that completes the promise.
    """

    queue: str
    expires_in: float | None
    result_ttl: float | None
    tags: Iterable[str]
    headers: Mapping[str, str]


class Promise(Shared, Generic[R]):
    """A value of type ``R`` that a person or another program supplies later, such as an approval or a callback.

    Declare it with ``App.promise``. A task waits for the value with ``await promise.task(...)``. You supply the value
    with ``complete``, with ``tq complete``, in the web UI, or through the HTTP API.

    Attributes:
        name: The promise's name, which appears as its task type.
        queue: The queue that holds the promise.
    """

    def __init__(self, app: App, name: str, hint: Any, options: Mapping[str, Any]) -> None:
        check_names("app.promise()", options, PromiseOptions.__annotations__, {})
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
        """Prepare a request for the promise's value. Await it, or call its ``result()`` in a ``def`` function.

        Args:
            question: A serializable value, such as a prompt, for the person or service that completes it.
            key: A string that identifies the request, such as an order ID. All callers with the same key share one
                value, which may be supplied before anyone waits for it. Without a key, each call is a separate request.

        Returns:
            A ``Workflow`` whose result is the value. Use ``aresult(timeout=...)`` to limit the wait.

        Raises:
            InvalidRequest: The question cannot be serialized, or the key is invalid.
        """
        asked = {} if question is None else {"question": question}
        return _Asked(self.question(key).task(**asked).nodes)

    def handle(self, *, key: str) -> TaskHandle[R]:
        """Return a handle for the promise with this key, without contacting the broker.

        The promise does not have to exist yet. To get a handle by ID instead, use ``App.handle``.

        Args:
            key: The key that is passed to ``task`` and ``complete``.
        """
        return self._question.handle(promise_id(self.queue, self.name, key))

    def complete(self, key: str, result: R) -> bool:
        """Supply the value to every task that is waiting for this key, or that waits for it later.

        Args:
            key: The key that the tasks pass to ``task(key=...)``.
            result: The promise's value.

        Returns:
            True if this call completed the promise, or False if it already had the same value.

        Raises:
            Conflict: The promise already has a different outcome.
            InvalidRequest: ``result`` does not have the declared type.
        """
        spec, data, content_type = self._said(key, result)
        return self._app.client.complete(spec, data, content_type=content_type)

    async def acomplete(self, key: str, result: R) -> bool:
        """Supply the value for this key from a coroutine. See ``complete``."""
        spec, data, content_type = self._said(key, result)
        is_new: bool = await self._app.ask("complete", spec, data, content_type=content_type)
        return is_new

    def _said(self, key: str, result: R) -> tuple[TaskSpec, bytes, str]:
        """The promise goes with its answer, since it may not be there yet."""
        content_type, data = self.encoded(result)
        return self.question(key).spec(), data, content_type

    def question(self, key: str | None) -> BoundTask[..., Any]:
        """Return the task that represents this promise in the broker."""
        return self._question if key is None else self._question.named(key)

    def encoded(self, result: R) -> tuple[str, bytes]:
        """Serialize a value as ``(content type, data)``. Raises ``InvalidRequest`` if it has the wrong type."""
        definition = self._question.definition
        return definition.codec.encode(result, definition.result_hint)


class _Asked(Workflow[R]):
    def __bool__(self) -> bool:
        """A forgotten ``await`` would be a yes."""
        raise InvalidState(
            f"cannot use {self.name}.task() as a boolean: it is a request for the promise's value, not the value. "
            "Await it, or call its `result()` method."
        )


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
