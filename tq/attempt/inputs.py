"""The results and errors that a task receives from its dependencies."""

from collections.abc import Callable, Iterator
from typing import Any

import attrs

from tq.client.ids import to_text
from tq.errors import RemoteError
from tq.model.enums import GROUP, final_error
from tq.protocol.grants import InputsPage

Rows = list[list[Any]]
INPUT_PARAMETER, INPUT_ID, INPUT_STATE = range(3)  # Positions in an input row.
INPUT_DEPTH = 6  # The position of the optional depth within nested groups.
Page = tuple[Rows | None, bytes | None]
"""The rows and the next cursor of a GET_INPUTS reply. The rows are None if the attempt has ended."""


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
    """The dependency results that have been fetched so far."""

    __slots__ = ("cursor", "parameters", "rows")

    def __init__(self, fields: list[Any]) -> None:
        """Store the dependency results that the broker sent along with the task, as an encoded ``InputsPage``."""
        self.parameters, self.rows, self.cursor = InputsPage.decode(fields)

    @property
    def fields(self) -> list[Any]:
        return [self.parameters, self.rows, self.cursor]

    def parents(self) -> tuple[Parent, ...]:
        """Return the tasks that this task depends on, as ``Parent`` objects.

        A ``GROUP`` row only marks the start of a group of tasks, so it is left out.
        """
        return tuple([self.parse_parent(row) for row in self.rows if row[INPUT_STATE] != GROUP])

    def parse_parent(self, row: list[Any]) -> Parent:
        """Convert the broker's row for one finished dependency to a ``Parent``."""
        parameter_index, id, state, content_type, result, error, *_depth = row
        # A parent that has been retried since it ended may have no error.
        remote_error = None if state == "completed" else RemoteError(*(error or final_error(state)))
        return Parent(to_text(id), state, result, content_type or "", remote_error, self.parameters[parameter_index])

    def set_all_rows(self, rows: Rows) -> None:
        """Replace the result rows with the complete list, and clear the cursor, because no page is left to fetch."""
        self.rows, self.cursor = rows, None


class GroupAssembler:
    """Rebuilds a group's nested result lists from its flat rows, one value for each member.

    A member that is itself a group becomes a list. ``decode(row, depth)`` returns the value of any other member.
    """

    def __init__(self, decode: Callable[[list[Any], int], Any]) -> None:
        self._decode = decode
        self._open_groups: list[list[Any]] = []  # The nested groups that are being filled, outermost first.

    def add(self, rows: Rows) -> Iterator[Any]:
        """Consume a page of rows, and yield the values of the top-level members that are complete.

        Rows arrive in depth-first order. A row's depth is the number of nested groups that contain it. A nested group
        is complete only when the next top-level row arrives, or when ``finish`` is called.
        """
        for row in rows:
            # A top-level row has no depth field.
            depth = row[INPUT_DEPTH] if len(row) > INPUT_DEPTH else 0
            if not depth:
                yield from self.finish()
            # This row is outside any deeper groups, so those are complete.
            del self._open_groups[depth:]
            # A `GROUP` row starts a nested group, whose members' rows follow.
            is_group = row[INPUT_STATE] == GROUP
            item = [] if is_group else self._decode(row, depth)
            if depth:
                self._open_groups[-1].append(item)
            elif not is_group:
                yield item
            if is_group:
                self._open_groups.append(item)

    def finish(self) -> list[Any]:
        """Return the outermost open group, which is now complete, in a list of zero or one items for ``yield from``."""
        completed, self._open_groups = self._open_groups[:1], []
        return completed
