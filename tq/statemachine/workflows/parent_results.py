"""What the handler of a task gets of those whose results it takes: the results, and the errors of those that failed.

The grant has them as far as there is room; the worker asks for the rest before it begins. Each row is
``[number of the input, id, state, content type | None, result | None, error | None]``. Those of a group stand in
the order of the calls that made it, one for each: of one that was replaced the row of its heir, of one that was purged
a row that says so. For a member that is a group itself there is a row, of state GROUP, and those of its members follow,
with their depth behind.

Of a task that was skipped its handler gets what there is of the one because of which it was: what went wrong, and not
"skipped". One that did not complete has an error, whatever ended it.

What a result is for is a name of the worker's. Before that of a group stands how it is meant, for who does not know
what was submitted: LEFT_OUT, if the task runs after the group's success, else KEPT.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from tq import limits
from tq.model import cbor
from tq.model.enums import GROUP, PURGED, STATE_NAMES, Reason, State, final_error
from tq.model.task_spec import ON_SUCCESS, Inputs, parse
from tq.statemachine.durable import step_log
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.views.task_view import task_error
from tq.statemachine.workflows import dependency_edges, group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

Row = list[Any]
INPUTS_INDEX: Final = 8
"""In a grant. The machine's answer has who they are, what is sent has ``[what for each, rows, cursor | None]``."""
STEP_LOG_INDEX: Final = 9
"""The machine's answer has its log time there, what is sent has ``[log time, rows, cursor | None]``."""
OMIT_FAILED, INCLUDE_FAILED, DELEGATED = "*+="
"""A list without those that failed, or with their errors; and see ``tq/app/workflows/nodes.py``."""
_PAGE_ROWS: Final = 100


def attach_inputs(txn: ReadTxn, grants: list[Any]) -> list[Any]:
    """The grants of an answer, each with what its handler gets of others, and of earlier attempts."""
    taking = [number for number, grant in enumerate(grants) if len(grant) > INPUTS_INDEX]
    if not taking:
        return grants
    grants = list(grants)  # the answer itself is everybody's
    room = limits.GRANT_INPUTS_BYTES_MAX
    ends = _ResultReader(txn)
    for number in taking:
        grant = grants[number] = list(grants[number])
        taken = grant[INPUTS_INDEX]
        if taken is not None:
            rows, cursor = ends.read_rows(taken, 0, min(room, limits.TASK_INPUTS_BYTES_MAX))
            room -= sum(map(_row_bytes, rows))
            grant[INPUTS_INDEX] = [_parameter_names(txn, grant[0], taken), rows, cursor]
        if len(grant) > STEP_LOG_INDEX:
            most = min(room, limits.GRANT_STEP_LOG_BYTES_MAX)
            known, cursor, read_bytes = step_log.read_page(txn, parse(grant[0]).id, b"", most, rows_min=0)
            room -= read_bytes
            grant[STEP_LOG_INDEX] = [grant[STEP_LOG_INDEX], known, cursor]
    return grants


def _parameter_names(txn: ReadTxn, spec: bytes, taken: Inputs) -> list[str]:
    """What each is for."""
    ons: dict[bytes, int] | None = None
    names = []
    for id, to in taken:
        if to and to[0] not in (OMIT_FAILED, INCLUDE_FAILED, DELEGATED) and txn.get(Table.TASKS, id) is None:
            ons = ons if ons is not None else dict(dependency_edges.read_edges(txn, parse(spec).id))
            to = (OMIT_FAILED if ons.get(id) == ON_SUCCESS else INCLUDE_FAILED) + to
        names.append(to)
    return names


def read_more(txn: ReadTxn, id: bytes, fence: int, cursor: bytes) -> tuple[list[Row] | None, bytes | None]:
    """The next rows, one at least, and where to go on; rows None: the attempt is over."""
    raw = txn.get(Table.TASKS, id)
    task = None if raw is None else t.unpack(id, raw)
    if task is None or task.state is not State.RUNNING or task.fence != fence:
        return None, None
    first, behind = int.from_bytes(cursor[: keys.U32.size], "big"), cursor[keys.U32.size :]
    return _ResultReader(txn).read_rows(
        inputs.next_attempt_inputs(txn, task), first, limits.GRANT_BYTES_MAX, behind, rows_min=1
    )


def _row_bytes(row: Row) -> int:
    _number, _id, _state, _content_type, result, error, *_depth = row
    return limits.ID_BYTES + len(result or b"") + sum([len(text.encode()) for text in error or ()])


class _ResultReader:
    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._causes = dependency_edges.RootCauseFinder(txn)

    def read_rows(
        self, taken: Inputs, first: int, room: int, behind: bytes = b"", rows_min: int = 0
    ) -> tuple[list[Row], bytes | None]:
        """behind: where in a group to go on, as ``_of_members`` says it."""
        rows: list[Row] = []
        for number in range(first, len(taken)):
            for place, end in self._read_input(taken[number][0], behind):
                row = [number, *end]
                room -= _row_bytes(row)
                if (room < 0 or len(rows) >= limits.INPUTS_MAX) and len(rows) >= rows_min:
                    return rows, keys.U32.pack(number) + behind
                rows.append(row)
                behind = place
            behind = b""
        return rows, None

    def _read_input(self, id: bytes, behind: bytes) -> Iterator[tuple[bytes, Row]]:
        """Of a task, or of each call of a group: the place behind it, and its end."""
        if self._txn.get(Table.TASKS, id) is not None:
            yield b"", self._read_task(id)
        else:
            yield from self._read_members(id, behind)

    def _read_members(self, id: bytes, behind: bytes, depth: int = 0) -> Iterator[tuple[bytes, Row]]:
        """behind: the place of the last one that was had; if that is a group, its own last place follows."""
        deep = [depth] if depth else []
        here, rest = behind[: keys.POSITION.size], behind[keys.POSITION.size :]
        last = group.member_at(self._txn, id, here) if here else None
        if last is not None and group.read(self._txn, last) is not None:
            yield from self._read_nested(last, here, rest, depth)
        while page := group.read_members(self._txn, id, here, _PAGE_ROWS):
            for here, member, is_step, _is_again in page:
                if is_step:
                    continue
                raw = self._txn.get(Table.TASKS, member)
                if raw is not None:
                    if t.reason_of(raw) != Reason.UNNEEDED:
                        yield here, [*self._read_task(member), *deep]
                elif group.read(self._txn, member) is None:
                    yield here, [member, PURGED, None, None, final_error(PURGED), *deep]
                else:
                    yield here, [member, GROUP, None, None, None, *deep]
                    yield from self._read_nested(member, here, b"", depth)

    def _read_nested(self, id: bytes, here: bytes, behind: bytes, depth: int) -> Iterator[tuple[bytes, Row]]:
        """Of a group in another one, where it stands ``here``."""
        for place, end in self._read_members(id, behind, depth + 1):
            yield here + place, end

    def _read_task(self, id: bytes) -> Row:
        txn = self._txn
        id = self._causes.find(debounce.find_finished_replacement(txn, id))
        raw = txn.get(Table.TASKS, id)
        if raw is None:
            return [id, PURGED, None, None, final_error(PURGED)]
        task = t.unpack(id, raw)
        state = STATE_NAMES[task.state]
        if task.state is State.COMPLETED:
            result = txn.get(Table.RESULTS, id)
            content_type, data = (None, None) if result is None else cbor.loads(result)
            return [id, state, content_type, data, None]
        return [id, state, None, None, task_error(txn, task)]
