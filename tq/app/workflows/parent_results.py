"""Binds the results of parent tasks to the parameters of a task's function.

A group's results become a list, or whichever collection type is declared. A parameter declared as ``Iterable``
(``AsyncIterable`` in an ``async def`` function) receives them page by page, so that only one page is in memory. Each
loop over such an iterable starts from the beginning, as it would with a list.

A *target* is a parameter name, prefixed with one of the ``GROUP_MARKERS`` if it receives a group's results.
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
    INPUT_ID,
    INPUT_PARAMETER,
    INPUT_STATE,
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
    """Return the names of the parameters that receive other tasks' results."""
    return frozenset([target.lstrip(GROUP_MARKERS) for target in inputs.parameters if target])


class ParentResults:
    """Converts parent results into the arguments of one function, whose parameter types are ``hints``."""

    def __init__(self, converter: ResultConverter, hints: Hints, *, is_async: bool) -> None:
        self._converter = converter
        self._hints = hints
        self._is_async = is_async

    def bind(self, context: Context) -> dict[str, Any]:
        """Fetch the parents' results, blocking if necessary, and return them by parameter.

        Raises ``InvalidRequest``.
        """
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        target = self._find_stream_parameter(inputs)
        if target is not None:
            return self._bind_stream(
                target, RestartableIterable(lambda: self._iter_items(inputs, iter_pages(context), target))
            )
        fetch_all_inputs(context)
        return self._bind_all(inputs)

    async def abind(self, context: Context) -> dict[str, Any]:
        """Fetch and bind the parents' results from a coroutine. See ``bind``."""
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        target = self._find_stream_parameter(inputs)
        if target is not None:
            return self._bind_stream(
                target, AsyncRestartableIterable(lambda: self._aiter_items(context, inputs, target))
            )
        await afetch_all_inputs(context)
        return self._bind_all(inputs)

    def _bind_stream(self, target: str, iterable: Any) -> dict[str, Any]:
        """Return the argument that lets a function read a group's results lazily, as ``{parameter name: value}``.

        ``target`` is the parameter's name with a group marker as its prefix. The value is ``iterable``, or an iterator
        over it if the parameter is declared as an iterator.
        """
        name = target.lstrip(GROUP_MARKERS)
        wants_iterator = stream_type(self._hints[name], is_async=self._is_async) in (abc.Iterator, abc.AsyncIterator)
        return {name: (aiter if self._is_async else iter)(iterable) if wants_iterator else iterable}

    async def _aiter_items(self, context: Context, inputs: Inputs, target: str) -> AsyncIterator[Any]:
        """Yield a group's converted results, fetching each page when it is needed."""
        assembler = GroupAssembler(lambda row, _depth: inputs.parse_parent(row))
        async for rows in aiter_pages(context):
            for member in assembler.add(_apply_failure_policy(target, rows)):
                yield self._convert_item(member, target)
        for member in assembler.finish():
            yield self._convert_item(member, target)

    def _iter_items(self, inputs: Inputs, pages: Iterable[Rows], target: str) -> Iterator[Any]:
        """Yield a group's converted results from the given pages."""
        for member in iter_member_results(inputs, (_apply_failure_policy(target, rows) for rows in pages)):
            yield self._convert_item(member, target)

    def _convert_item(self, member: MemberResult, target: str) -> Any:
        """Convert one member's result to the item type of a streamed parameter."""
        name = target.lstrip(GROUP_MARKERS)
        with _errors_for_argument(name):
            return self._converter.convert_member(
                member, self._converter.list_shapes(self._hints[name])[0].item_types[0]
            )

    def _find_stream_parameter(self, inputs: Inputs) -> str | None:
        """Return the parameter that should receive a group's results one page at a time, or None if there is none.

        The group must be the task's only input, and the parameter must be declared as an iterable or iterator. The
        returned name keeps its prefix from ``GROUP_MARKERS``, which encodes how to treat failed members.
        """
        if len(inputs.parameters) != 1 or inputs.parameters[0][:1] not in tuple(GROUP_MARKERS):
            return None
        (target,) = inputs.parameters
        hint = self._hints.get(target.lstrip(GROUP_MARKERS), Any)
        return None if stream_type(hint, is_async=self._is_async) is None else target

    def _bind_all(self, inputs: Inputs) -> dict[str, Any]:
        """Convert the results of all parent tasks, which are already fetched, and return them by parameter name.

        Each ``target`` is a parameter name, with a marker as its prefix if it receives a group's results. An empty name
        means that the result is not passed as an argument.
        """
        arguments: dict[str, Any] = {}
        for index, target in enumerate(inputs.parameters):
            name = target.lstrip(GROUP_MARKERS)
            if name:
                results = list(
                    iter_member_results(
                        inputs,
                        [_apply_failure_policy(target, [row for row in inputs.rows if row[INPUT_PARAMETER] == index])],
                    )
                )
                with _errors_for_argument(name):
                    arguments[name] = self._convert_argument(
                        results, self._hints.get(name, Any), is_group=target != name
                    )
        return arguments

    def _convert_argument(self, results: list[MemberResult], hint: Any, *, is_group: bool) -> Any:
        """Convert the results for one parameter to its declared type.

        ``is_group`` is true if the results are known to come from a group. False proves nothing, because the low-level
        client and older brokers do not report groups. In that case, a single result is first converted as one task's
        result. If that fails, it is converted as a group with one member.
        """
        if is_group or len(results) != 1:
            return self._converter.convert(results, hint)
        try:
            return self._converter.convert(results[0], hint)
        except InvalidRequest:
            if not self._converter.list_shapes(hint):
                raise
            return self._converter.convert(results, hint)


def _apply_failure_policy(target: str, rows: Rows) -> Rows:
    """Drop the rows of a group's failed members if the parameter name ``target`` has the marker for skipping them.

    A purged member may well have succeeded, so it raises ``InvalidRequest`` instead of being dropped.
    """
    if target[:1] != SKIP_FAILED_MARKER:
        return rows
    for row in rows:
        if row[INPUT_STATE] == PURGED:
            raise InvalidRequest(
                f"argument {target[1:]!r} needs the result of task {row[INPUT_ID].hex()}, which was purged"
            )
    return [row for row in rows if row[INPUT_STATE] in ("completed", GROUP)]


@contextmanager
def _errors_for_argument(name: str) -> Iterator[None]:
    """Prefix the message of an ``InvalidRequest`` with the argument's name."""
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(f"argument {name!r} {error.message}") from error
