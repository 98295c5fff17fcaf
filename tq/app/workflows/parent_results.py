"""Binds the results of parent tasks to the parameters of a task's function.

A group's results become a list, or whichever collection type is declared. A parameter declared as ``Iterable``
(``AsyncIterable`` in an ``async def`` function) receives them page by page, so that only one page is in memory. Each
loop over such an iterable starts from the beginning, as it would with a list.
"""

from collections import abc
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

from tq.app.workflows.result_conversion import (
    MemberResult,
    ResultConverter,
    ignoring_missing_results,
    is_undecodable,
    iter_member_results,
)
from tq.app.workflows.unreadable_results import has_paused_at_streamed_input, pause_at_streamed_input
from tq.attempt.inputs import INPUT_ID, INPUT_PARAMETER, INPUT_STATE, GroupAssembler, Inputs, Rows
from tq.calls.nodes import ResultParameter
from tq.errors import InvalidRequest
from tq.model.enums import GROUP, PURGED
from tq.serialization.codecs import Hints
from tq.serialization.list_types import AsyncRestartableIterable, RestartableIterable, stream_type
from tq.worker.attempts.input_pages import afetch_all_inputs, aiter_pages, fetch_all_inputs, iter_pages
from tq.worker.context import AttemptContext


def result_parameters(inputs: Inputs) -> frozenset[str]:
    """Return the names of the parameters that receive other tasks' results."""
    return frozenset([ResultParameter.parse(encoded).name for encoded in inputs.parameters if encoded])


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
        parameter = self._find_iterable_parameter(inputs)
        if parameter is not None:
            items = RestartableIterable(lambda: self._iter_items(context, inputs, parameter))
            if has_paused_at_streamed_input(context):
                for _item in items:
                    pass
            return self._bind_iterable(parameter, items)
        fetch_all_inputs(context)
        return self.bind_all(inputs)

    async def abind(self, context: AttemptContext) -> dict[str, Any]:
        """Like ``bind``, but for an ``async def`` function."""
        inputs = context.inputs
        assert inputs is not None, "only a task with inputs binds results to parameters"
        parameter = self._find_iterable_parameter(inputs)
        if parameter is not None:
            items = AsyncRestartableIterable(lambda: self._aiter_items(context, inputs, parameter))
            if has_paused_at_streamed_input(context):
                async for _item in items:
                    pass
            return self._bind_iterable(parameter, items)
        await afetch_all_inputs(context)
        return self.bind_all(inputs)

    def _bind_iterable(self, parameter: ResultParameter, iterable: Any) -> dict[str, Any]:
        """Return ``{parameter name: iterable}``, or an iterator in its place if the parameter is declared as one."""
        name = parameter.name
        wants_iterator = stream_type(self._hints[name], is_async=self._is_async) in (abc.Iterator, abc.AsyncIterator)
        return {name: (aiter if self._is_async else iter)(iterable) if wants_iterator else iterable}

    async def _aiter_items(
        self, context: AttemptContext, inputs: Inputs, parameter: ResultParameter
    ) -> AsyncIterator[Any]:
        """Yield each member's converted result. A nested group's rows can span pages, so an assembler collects them."""
        assembler = GroupAssembler(lambda row, _depth: inputs.parse_parent(row))
        async for rows in aiter_pages(context):
            for member in assembler.add(_apply_failure_policy(parameter, rows)):
                yield self._convert_item(context, member, parameter)
        for member in assembler.finish():
            yield self._convert_item(context, member, parameter)

    def _iter_items(self, context: AttemptContext, inputs: Inputs, parameter: ResultParameter) -> Iterator[Any]:
        pages = (_apply_failure_policy(parameter, rows) for rows in iter_pages(context))
        for member in iter_member_results(inputs, pages):
            yield self._convert_item(context, member, parameter)

    def _convert_item(self, context: AttemptContext, member: MemberResult, parameter: ResultParameter) -> Any:
        """Convert the result of one group member to ``T``, for a parameter that is declared as ``Iterable[T]``."""
        try:
            with _errors_for_argument(parameter.name):
                # A *shape* describes a way to build the declared type from a list. Its first item type is `T`.
                iterable_shape = self._converter.list_shapes(self._hints[parameter.name])[0]
                return self._converter.convert_member(member, iterable_shape.item_types[0])
        except InvalidRequest as error:
            pause_at_streamed_input(context, error)
            raise

    def _find_iterable_parameter(self, inputs: Inputs) -> ResultParameter | None:
        """Return the parameter that receives a group's results page by page. The group must be the only input."""
        if len(inputs.parameters) != 1:
            return None
        parameter = ResultParameter.parse(inputs.parameters[0])
        if not parameter.is_group:
            return None
        hint = self._hints.get(parameter.name, Any)
        return None if stream_type(hint, is_async=self._is_async) is None else parameter

    def bind_all(self, inputs: Inputs) -> dict[str, Any]:
        """Convert the results of all parent tasks, which are already fetched, and return them by parameter name."""
        arguments: dict[str, Any] = {}
        for index, parameter in enumerate(map(ResultParameter.parse, inputs.parameters)):
            if name := parameter.name:
                rows = _apply_failure_policy(parameter, [row for row in inputs.rows if row[INPUT_PARAMETER] == index])
                results = list(iter_member_results(inputs, [rows]))
                with _errors_for_argument(name):
                    arguments[name] = self._convert_argument(results, parameter)
        return arguments

    def check_available(self, inputs: Inputs) -> None:
        """Raise the error for a result that cannot be decoded, even if other parents are unfinished."""
        for index, parameter in enumerate(map(ResultParameter.parse, inputs.parameters)):
            if parameter.name:
                rows = [row for row in inputs.rows if row[INPUT_PARAMETER] == index]
                with ignoring_missing_results():
                    self._convert_argument(list(iter_member_results(inputs, [rows])), parameter)

    def _convert_argument(self, results: list[MemberResult], parameter: ResultParameter) -> Any:
        """Convert the results for one parameter to its declared type.

        A group's results become a list, and one task's result becomes a single value. A single result is ambiguous
        unless it is known to be a group's. It is first converted as one task's result. If that fails and the type
        accepts a list, it is converted as a group with one member.
        """
        hint = self._hints.get(parameter.name, Any)
        if parameter.is_group or len(results) != 1:
            return self._converter.convert(results, hint)
        try:
            return self._converter.convert(results[0], hint)
        except InvalidRequest as error:
            if not self._converter.list_shapes(hint):
                raise
            try:
                return self._converter.convert(results, hint)
            except InvalidRequest:
                if is_undecodable(error):  # A tuple's error would only report the number of results.
                    raise error from error.__cause__
                raise


def _apply_failure_policy(parameter: ResultParameter, rows: Rows) -> Rows:
    """Drop the failed members from a page of a group's results, if the receiving parameter skips failures.

    A row with the state ``GROUP`` only starts a nested group, so it is kept. A purged member may well have succeeded,
    so it raises ``InvalidRequest`` instead of being dropped.
    """
    if not parameter.skips_failed:
        return rows
    for row in rows:
        if row[INPUT_STATE] == PURGED:
            raise InvalidRequest(
                f"argument {parameter.name!r} needs the result of task {row[INPUT_ID].hex()}, which was purged"
            )
    return [row for row in rows if row[INPUT_STATE] in ("completed", GROUP)]


@contextmanager
def _errors_for_argument(name: str) -> Iterator[None]:
    """Prefix the message of an ``InvalidRequest`` with the argument's name."""
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(f"argument {name!r} {error.message}") from error
