"""Binds the results of parent tasks to the parameters of a task's function.

A group's results become a list, or whichever collection type is declared. A parameter declared as ``Iterable``
(``AsyncIterable`` in an ``async def`` function) receives them page by page, so that only one page is in memory. Each
loop over such an iterable starts from the beginning, as it would with a list.

A *marked name* is a parameter name, prefixed with one of the ``GROUP_MARKERS`` if it receives a group's results. The
marker encodes how to treat failed members. An empty name means that the result is not passed as an argument.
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
from tq.worker.attempts.input_pages import afetch_all_inputs, aiter_pages, fetch_all_inputs, iter_pages
from tq.worker.attempts.inputs import INPUT_ID, INPUT_PARAMETER, INPUT_STATE, GroupAssembler, Inputs, Rows
from tq.worker.context import AttemptContext


def result_parameters(inputs: Inputs) -> frozenset[str]:
    """Return the names of the parameters that receive other tasks' results."""
    return frozenset([marked_name.lstrip(GROUP_MARKERS) for marked_name in inputs.parameters if marked_name])


class ParentResults:
    """Converts parent results into the arguments of one function, whose parameter types are ``hints``."""

    def __init__(self, converter: ResultConverter, hints: Hints, *, is_async: bool) -> None:
        self._converter = converter
        self._hints = hints
        self._is_async = is_async

    def bind(self, context: AttemptContext) -> dict[str, Any]:
        """Return the results of a task's parents as keyword arguments for its function, blocking to fetch them.

        Raises ``InvalidRequest`` if a result does not match its parameter's type.
        """
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        marked_name = self._find_iterable_parameter(inputs)
        if marked_name is not None:
            return self._bind_iterable(
                marked_name, RestartableIterable(lambda: self._iter_items(inputs, iter_pages(context), marked_name))
            )
        fetch_all_inputs(context)
        return self.bind_all(inputs)

    async def abind(self, context: AttemptContext) -> dict[str, Any]:
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        marked_name = self._find_iterable_parameter(inputs)
        if marked_name is not None:
            return self._bind_iterable(
                marked_name, AsyncRestartableIterable(lambda: self._aiter_items(context, inputs, marked_name))
            )
        await afetch_all_inputs(context)
        return self.bind_all(inputs)

    def _bind_iterable(self, marked_name: str, iterable: Any) -> dict[str, Any]:
        name = marked_name.lstrip(GROUP_MARKERS)
        wants_iterator = stream_type(self._hints[name], is_async=self._is_async) in (abc.Iterator, abc.AsyncIterator)
        return {name: (aiter if self._is_async else iter)(iterable) if wants_iterator else iterable}

    async def _aiter_items(self, context: AttemptContext, inputs: Inputs, marked_name: str) -> AsyncIterator[Any]:
        """Yield each member's converted result. A nested group's rows can span pages, so an assembler collects them."""
        assembler = GroupAssembler(lambda row, _depth: inputs.parse_parent(row))
        async for rows in aiter_pages(context):
            for member in assembler.add(_apply_failure_policy(marked_name, rows)):
                yield self._convert_item(member, marked_name)
        for member in assembler.finish():
            yield self._convert_item(member, marked_name)

    def _iter_items(self, inputs: Inputs, pages: Iterable[Rows], marked_name: str) -> Iterator[Any]:
        for member in iter_member_results(inputs, (_apply_failure_policy(marked_name, rows) for rows in pages)):
            yield self._convert_item(member, marked_name)

    def _convert_item(self, member: MemberResult, marked_name: str) -> Any:
        """Convert the result of one group member to ``T``, for a parameter that is declared as ``Iterable[T]``."""
        name = marked_name.lstrip(GROUP_MARKERS)
        with _errors_for_argument(name):
            # A *shape* describes a way to build the declared type from a list. Its first item type is `T`.
            iterable_shape = self._converter.list_shapes(self._hints[name])[0]
            return self._converter.convert_member(member, iterable_shape.item_types[0])

    def _find_iterable_parameter(self, inputs: Inputs) -> str | None:
        """Return the marked name of the parameter that receives a group's results page by page, if there is one.

        The group must be the task's only input.
        """
        if len(inputs.parameters) != 1:
            return None
        (marked_name,) = inputs.parameters
        receives_group = marked_name[:1] in tuple(GROUP_MARKERS)
        if not receives_group:
            return None
        hint = self._hints.get(marked_name.lstrip(GROUP_MARKERS), Any)
        return None if stream_type(hint, is_async=self._is_async) is None else marked_name

    def bind_all(self, inputs: Inputs) -> dict[str, Any]:
        """Convert the results of all parent tasks, which are already fetched, and return them by parameter name."""
        arguments: dict[str, Any] = {}
        for index, marked_name in enumerate(inputs.parameters):
            name = marked_name.lstrip(GROUP_MARKERS)
            if name:
                results = list(
                    iter_member_results(
                        inputs,
                        [
                            _apply_failure_policy(
                                marked_name, [row for row in inputs.rows if row[INPUT_PARAMETER] == index]
                            )
                        ],
                    )
                )
                with _errors_for_argument(name):
                    arguments[name] = self._convert_argument(
                        results, self._hints.get(name, Any), is_group=marked_name != name
                    )
        return arguments

    def _convert_argument(self, results: list[MemberResult], hint: Any, *, is_group: bool) -> Any:
        """Convert the results for one parameter to its declared type, ``hint``.

        A group's results become a list, and one task's result becomes a single value. ``is_group`` can be False even
        for a group, because the low-level client and older brokers do not report groups. A single result is therefore
        ambiguous. It is first converted as one task's result. If that fails and ``hint`` accepts a list, it is
        converted as a group with one member.
        """
        if is_group or len(results) != 1:
            return self._converter.convert(results, hint)
        try:
            return self._converter.convert(results[0], hint)
        except InvalidRequest:
            if not self._converter.list_shapes(hint):
                raise
            return self._converter.convert(results, hint)


def _apply_failure_policy(marked_name: str, rows: Rows) -> Rows:
    """Drop the failed members from a page of a group's results, if the receiving parameter skips failures.

    A row with the state ``GROUP`` only starts a nested group, so it is kept. A purged member may well have succeeded,
    so it raises ``InvalidRequest`` instead of being dropped.
    """
    if marked_name[:1] != SKIP_FAILED_MARKER:
        return rows
    for row in rows:
        if row[INPUT_STATE] == PURGED:
            raise InvalidRequest(
                f"argument {marked_name[1:]!r} needs the result of task {row[INPUT_ID].hex()}, which was purged"
            )
    return [row for row in rows if row[INPUT_STATE] in ("completed", GROUP)]


@contextmanager
def _errors_for_argument(name: str) -> Iterator[None]:
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(f"argument {name!r} {error.message}") from error
