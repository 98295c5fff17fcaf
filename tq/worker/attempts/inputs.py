"""The results and errors that a task receives from its dependencies.

The first page arrives with the task. The worker fetches the rest through the same channel as checkpoints
(``checkpoints.py``), either before the handler starts or, if the handler reads page by page, while it is running.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any

import attrs

from tq.errors import RemoteError, StaleFence, TqError
from tq.model.enums import GROUP, final_error

if TYPE_CHECKING:
    from tq.worker.context import Context

Rows = list[list[Any]]
Page = tuple[Rows | None, bytes | None]
"""As in the reply to GET_INPUTS; rows None: the attempt is over."""
PageCallback = Callable[[Page | TqError], None]


@attrs.frozen
class Parent:
    """A finished dependency that passes its result or error to the current task. See ``Context.parents``.

    Attributes:
        id: The dependency's task ID, as a UUID string.
        state: Its final state: ``"completed"``, ``"dead"``, ``"cancelled"`` or ``"expired"``.
        result: Its serialized result, or None if it did not complete.
        content_type: The content type of ``result``.
        error: The reason why it did not complete, or None if it completed.
        parameter: The name of the current task's parameter that receives the result, or an empty string if none does.
    """

    id: str
    state: str
    result: bytes | None = attrs.field(repr=False)
    content_type: str
    error: RemoteError | None
    parameter: str


class Inputs:
    """``fields``: of the grant: [what for each, rows, cursor]."""

    __slots__ = ("cursor", "parameters", "rows")

    def __init__(self, fields: list[Any]) -> None:
        self.parameters: list[str]
        self.rows: Rows
        self.cursor: bytes | None  # where the rest begins; None: that was all
        self.parameters, self.rows, self.cursor = fields

    @property
    def fields(self) -> list[Any]:
        return [self.parameters, self.rows, self.cursor]

    def parents(self) -> tuple[Parent, ...]:
        return tuple([self.parse_parent(row) for row in self.rows if row[2] != GROUP])

    def parse_parent(self, row: list[Any]) -> Parent:
        number, id, state, content_type, result, error, *_depth = row
        remote = None if state == "completed" else RemoteError(*(error or final_error(state)))  # or: of an older broker
        return Parent(str(uuid.UUID(bytes=id)), state, result, content_type or "", remote, self.parameters[number])

    def set_all_rows(self, rows: Rows) -> None:
        """These are all."""
        self.rows, self.cursor = rows, None


class GroupAssembler:
    """Of rows of a group what they are worth: one thing a member, which is a list for a group. ``value``: of
    a row, in so many groups of that one."""

    def __init__(self, value: Callable[[list[Any], int], Any]) -> None:
        self._decode = value
        self._open_groups: list[list[Any]] = []  # in each other

    def add(self, rows: Rows) -> Iterator[Any]:
        """What is whole by now."""
        for row in rows:
            depth = row[6] if len(row) > 6 else 0
            if not depth:
                yield from self.finish()
            del self._open_groups[depth:]
            is_group = row[2] == GROUP
            item = [] if is_group else self._decode(row, depth)
            if depth:
                self._open_groups[-1].append(item)
            elif not is_group:
                yield item
            if is_group:
                self._open_groups.append(item)

    def finish(self) -> list[Any]:
        """No more rows come."""
        last, self._open_groups = self._open_groups[:1], []
        return last


def iter_pages(context: Context) -> Iterator[Rows]:
    """The rows that came, then the others, page by page; from the beginning each time. One is let go when the next
    is asked for."""
    from tq.worker.attempts.checkpoints import fetch_page

    inputs = context.inputs
    assert inputs is not None, "the task receives no results from dependencies"
    yield inputs.rows
    cursor = inputs.cursor
    while cursor is not None:
        rows, cursor = _require_rows(fetch_page(context, cursor), context)
        yield rows


async def aiter_pages(context: Context) -> AsyncIterator[Rows]:
    """``pages`` in a coroutine."""
    from tq.worker.attempts.checkpoints import afetch_page

    inputs = context.inputs
    assert inputs is not None, "the task receives no results from dependencies"
    yield inputs.rows
    cursor = inputs.cursor
    while cursor is not None:
        rows, cursor = _require_rows(await afetch_page(context, cursor), context)
        yield rows


def _require_rows(page: Page, context: Context) -> tuple[Rows, bytes | None]:
    """Raises StaleFence."""
    rows, cursor = page
    if rows is None:
        raise StaleFence(
            f"cannot fetch the results of the dependencies of task {context.id}: this attempt has ended",
            detail={"id": context.id},
        )
    return rows, cursor


def fetch_all_inputs(context: Context) -> None:
    """Have all that there is, before the handler begins."""
    inputs = context.inputs
    if inputs is not None and inputs.cursor is not None:
        inputs.set_all_rows([row for rows in iter_pages(context) for row in rows])


async def afetch_all_inputs(context: Context) -> None:
    inputs = context.inputs
    if inputs is not None and inputs.cursor is not None:
        inputs.set_all_rows([row async for rows in aiter_pages(context) for row in rows])
