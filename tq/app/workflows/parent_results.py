"""Arguments that are results of other tasks: from what the worker has, to what the function declares.

Of a group they are a list, or what is declared in its place. Where ``Iterable`` is declared, or ``AsyncIterable`` in an
``async def``, they come page by page while the function reads: one page is in memory at a time. Each loop over an
``Iterable`` begins anew, as over the list that it gets where it is submitted.
"""

from __future__ import annotations

from collections import abc
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from tq.app.serialization.codecs import Hints
from tq.app.serialization.list_types import Again, AsyncAgain, stream_of
from tq.app.workflows.nodes import LEFT_OUT, LISTS
from tq.app.workflows.result_conversion import Found, Gathering, found_in
from tq.errors import InvalidRequest
from tq.model.enums import GROUP, PURGED
from tq.worker.attempts.inputs import Inputs, Lists, Rows, afill, apages, fill, pages
from tq.worker.context import Context


def names(inputs: Inputs) -> frozenset[str]:
    """The parameters that get results."""
    return frozenset([to.lstrip(LISTS) for to in inputs.parameters if to])


class Taken:
    """Of one function. hints: of its parameters."""

    def __init__(self, gathering: Gathering, hints: Hints, *, is_async: bool) -> None:
        self._gathering = gathering
        self._hints = hints
        self._is_async = is_async

    def bind(self, context: Context) -> dict[str, Any]:
        """In a thread or a process. Raises InvalidRequest."""
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        to = self._stream(inputs)
        if to is not None:
            return self._streamed(to, Again(lambda: self._items(inputs, pages(context), to)))
        fill(context)
        return self._all(inputs)

    async def abind(self, context: Context) -> dict[str, Any]:
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        to = self._stream(inputs)
        if to is not None:
            return self._streamed(to, AsyncAgain(lambda: self._values(context, inputs, to)))
        await afill(context)
        return self._all(inputs)

    def _streamed(self, to: str, again: Any) -> dict[str, Any]:
        name = to.lstrip(LISTS)
        is_once = stream_of(self._hints[name], is_async=self._is_async) in (abc.Iterator, abc.AsyncIterator)
        return {name: (aiter if self._is_async else iter)(again) if is_once else again}

    async def _values(self, context: Context, inputs: Inputs, to: str) -> AsyncIterator[Any]:
        lists = Lists(lambda row, _depth: inputs.parent(row))
        async for rows in apages(context):
            for found in lists.add(_meant(to, rows)):
                yield self._item(found, to)
        for found in lists.end():
            yield self._item(found, to)

    def _items(self, inputs: Inputs, pages: Iterable[Rows], to: str) -> Iterator[Any]:
        for found in found_in(inputs, (_meant(to, rows) for rows in pages)):
            yield self._item(found, to)

    def _item(self, found: Found, to: str) -> Any:
        """One of a group's, on its way to a loop."""
        name = to.lstrip(LISTS)
        with _of_argument(name):
            return self._gathering.item(found, self._gathering.listings(self._hints[name])[0].parts[0])

    def _stream(self, inputs: Inputs) -> str | None:
        """Where a group is all that the task takes, and its results are wanted page by page."""
        if len(inputs.parameters) != 1 or inputs.parameters[0][:1] not in tuple(LISTS):
            return None
        (to,) = inputs.parameters
        hint = self._hints.get(to.lstrip(LISTS), Any)
        return None if stream_of(hint, is_async=self._is_async) is None else to

    def _all(self, inputs: Inputs) -> dict[str, Any]:
        bound: dict[str, Any] = {}
        for number, to in enumerate(inputs.parameters):
            name = to.lstrip(LISTS)
            if name:
                found = list(found_in(inputs, [_meant(to, [row for row in inputs.rows if row[0] == number])]))
                with _of_argument(name):
                    bound[name] = self._value(found, self._hints.get(name, Any), is_group=to != name)
        return bound

    def _value(self, found: list[Found], hint: Any, *, is_group: bool) -> Any:
        """is_group: it is sure that they are of one. Who submits by the client does not say it, and an older broker
        neither: there one result is that of a task, if it fits."""
        if is_group or len(found) != 1:
            return self._gathering.value(found, hint)
        try:
            return self._gathering.value(found[0], hint)
        except InvalidRequest:
            if not self._gathering.listings(hint):
                raise
            return self._gathering.value(found, hint)


def _meant(to: str, rows: Rows) -> Rows:
    """Failed members are left out, unless they are kept. What is gone is no failure. Raises InvalidRequest."""
    if to[:1] != LEFT_OUT:
        return rows
    for row in rows:
        if row[2] == PURGED:
            raise InvalidRequest(f"argument {to[1:]!r} needs the result of task {row[1].hex()}, which was purged")
    return [row for row in rows if row[2] in ("completed", GROUP)]


@contextmanager
def _of_argument(name: str) -> Iterator[None]:
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(f"argument {name!r} {error.message}") from error
