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
from tq.app.serialization.list_types import AsyncRestartableIterable, RestartableIterable, stream_type
from tq.app.workflows.nodes import GROUP_MARKERS, SKIP_FAILED_MARKER
from tq.app.workflows.result_conversion import MemberResult, ResultConverter, iter_member_results
from tq.errors import InvalidRequest
from tq.model.enums import GROUP, PURGED
from tq.worker.attempts.inputs import (
    GroupAssembler,
    Inputs,
    Rows,
    afetch_all_inputs,
    aiter_pages,
    fetch_all_inputs,
    iter_pages,
)
from tq.worker.context import Context


def result_parameters(inputs: Inputs) -> frozenset[str]:
    """The parameters that get results."""
    return frozenset([to.lstrip(GROUP_MARKERS) for to in inputs.parameters if to])


class ParentResults:
    """Of one function. hints: of its parameters."""

    def __init__(self, gathering: ResultConverter, hints: Hints, *, is_async: bool) -> None:
        self._converter = gathering
        self._hints = hints
        self._is_async = is_async

    def bind(self, context: Context) -> dict[str, Any]:
        """In a thread or a process. Raises InvalidRequest."""
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        to = self._find_stream_parameter(inputs)
        if to is not None:
            return self._bind_stream(to, RestartableIterable(lambda: self._iter_items(inputs, iter_pages(context), to)))
        fetch_all_inputs(context)
        return self._bind_all(inputs)

    async def abind(self, context: Context) -> dict[str, Any]:
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        to = self._find_stream_parameter(inputs)
        if to is not None:
            return self._bind_stream(to, AsyncRestartableIterable(lambda: self._aiter_items(context, inputs, to)))
        await afetch_all_inputs(context)
        return self._bind_all(inputs)

    def _bind_stream(self, to: str, again: Any) -> dict[str, Any]:
        name = to.lstrip(GROUP_MARKERS)
        is_once = stream_type(self._hints[name], is_async=self._is_async) in (abc.Iterator, abc.AsyncIterator)
        return {name: (aiter if self._is_async else iter)(again) if is_once else again}

    async def _aiter_items(self, context: Context, inputs: Inputs, to: str) -> AsyncIterator[Any]:
        lists = GroupAssembler(lambda row, _depth: inputs.parse_parent(row))
        async for rows in aiter_pages(context):
            for found in lists.add(_apply_failure_policy(to, rows)):
                yield self._convert_item(found, to)
        for found in lists.finish():
            yield self._convert_item(found, to)

    def _iter_items(self, inputs: Inputs, pages: Iterable[Rows], to: str) -> Iterator[Any]:
        for found in iter_member_results(inputs, (_apply_failure_policy(to, rows) for rows in pages)):
            yield self._convert_item(found, to)

    def _convert_item(self, found: MemberResult, to: str) -> Any:
        """One of a group's, on its way to a loop."""
        name = to.lstrip(GROUP_MARKERS)
        with _errors_for_argument(name):
            return self._converter.convert_member(
                found, self._converter.list_shapes(self._hints[name])[0].item_types[0]
            )

    def _find_stream_parameter(self, inputs: Inputs) -> str | None:
        """Where a group is all that the task takes, and its results are wanted page by page."""
        if len(inputs.parameters) != 1 or inputs.parameters[0][:1] not in tuple(GROUP_MARKERS):
            return None
        (to,) = inputs.parameters
        hint = self._hints.get(to.lstrip(GROUP_MARKERS), Any)
        return None if stream_type(hint, is_async=self._is_async) is None else to

    def _bind_all(self, inputs: Inputs) -> dict[str, Any]:
        bound: dict[str, Any] = {}
        for number, to in enumerate(inputs.parameters):
            name = to.lstrip(GROUP_MARKERS)
            if name:
                found = list(
                    iter_member_results(
                        inputs, [_apply_failure_policy(to, [row for row in inputs.rows if row[0] == number])]
                    )
                )
                with _errors_for_argument(name):
                    bound[name] = self._convert_argument(found, self._hints.get(name, Any), is_group=to != name)
        return bound

    def _convert_argument(self, found: list[MemberResult], hint: Any, *, is_group: bool) -> Any:
        """is_group: it is sure that they are of one. Who submits by the client does not say it, and an older broker
        neither: there one result is that of a task, if it fits."""
        if is_group or len(found) != 1:
            return self._converter.convert(found, hint)
        try:
            return self._converter.convert(found[0], hint)
        except InvalidRequest:
            if not self._converter.list_shapes(hint):
                raise
            return self._converter.convert(found, hint)


def _apply_failure_policy(to: str, rows: Rows) -> Rows:
    """Failed members are left out, unless they are kept. What is gone is no failure. Raises InvalidRequest."""
    if to[:1] != SKIP_FAILED_MARKER:
        return rows
    for row in rows:
        if row[2] == PURGED:
            raise InvalidRequest(f"argument {to[1:]!r} needs the result of task {row[1].hex()}, which was purged")
    return [row for row in rows if row[2] in ("completed", GROUP)]


@contextmanager
def _errors_for_argument(name: str) -> Iterator[None]:
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(f"argument {name!r} {error.message}") from error
