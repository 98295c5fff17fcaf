"""Shortens the error record of a step that has failed again, so that an outage does not store it for every attempt.

A RETRY row ends the records of a failed attempt, and lists the operations that the next attempt runs again. If that
attempt fails in the same operations, their earlier errors lose their tracebacks. The task's attempt history has those
of its first and latest failure.

The rest of an error is needed as long as a worker may replay its attempt, to check that new code still makes that
attempt's calls (``attempts_to_check`` in ``tq/durable/history/entries.py``). That never happens to an attempt that has
only repeated the previous failure, and whose own failure the next attempt has repeated.
The errors of such an attempt keep only their type.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.step_record import Kind
from tq.statemachine.apply_context import ApplyContext
from tq.store import keys
from tq.store.tables import Table

_ROWS_MAX: Final = 512  # How far back the two attempts are searched.
_BYTES_MAX: Final = 4 * limits.MIB
_TIME_BYTES: Final = 8
_KIND, _KEY, _NAME, _MS, _DETAIL = range(5)  # The last is an ERROR's text, or the keys of a RETRY.
_ENDED: Final = "e"  # The extra that lists the outcomes without a row.


class _Row(NamedTuple):
    key: bytes
    value: bytes
    fields: list[Any]


class _Attempt(NamedTuple):
    """The rows of a failed attempt, newest first, and the keys of the operations that its RETRY row lists."""

    rows: list[_Row]
    retried: frozenset[bytes]

    @property
    def failed(self) -> set[bytes]:
        return {row.fields[_KEY] for row in self.rows if row.fields[_KIND] in (Kind.ERROR, Kind.CUT)}

    @property
    def has_only_retried(self) -> bool:
        return all(
            fields[_KEY] in self.retried or (not fields[_KEY] and fields[_KIND] in (Kind.PASSED, Kind.RETRY))
            for _key, _value, fields in self.rows
        )

    @property
    def reused(self) -> set[bytes]:
        """The encoded notes of the outcomes that the attempt has delivered without a row."""
        notes = [fields[-1].get(_ENDED) for _key, _value, fields in self.rows if fields[-1].__class__ is dict]
        return {cbor.dumps(each) for note in notes if note.__class__ is list for each in note}


def shorten(ctx: ApplyContext, id: bytes, number: int) -> int:
    """Shorten the errors that the attempt with the RETRY row ``number`` has repeated. Return the freed bytes."""
    attempts = _read_attempts(ctx, id, number)
    if len(attempts) < 2:
        return 0
    latest, previous, *earlier = attempts
    repeated = previous.retried & latest.failed
    is_never_replayed = (
        bool(earlier)
        and earlier[0].retried == previous.retried == repeated
        and previous.has_only_retried
        and previous.reused <= latest.reused
    )
    freed_bytes = 0
    for key, value, fields in previous.rows:
        if fields[_KIND] != Kind.ERROR or fields[_KEY] not in repeated or not _is_error_text(fields[_DETAIL]):
            continue
        if is_never_replayed:
            extras = fields[-1:] if len(fields) > _DETAIL + 2 and fields[-1].__class__ is dict else []
            short = [*fields[:_DETAIL], [fields[_DETAIL][0], "", ""], None, *extras]
        elif cbor.dumps(fields) == value[_TIME_BYTES:]:  # The stored exception must stay exactly as it is.
            short = [*fields[:_DETAIL], [*fields[_DETAIL][:-1], ""], *fields[_DETAIL + 1 :]]
        else:
            continue
        new_value = value[:_TIME_BYTES] + cbor.dumps(short)
        ctx.txn.put(Table.HISTORY, key, new_value)
        freed_bytes += len(value) - len(new_value)
    return freed_bytes


def _read_attempts(ctx: ApplyContext, id: bytes, number: int) -> list[_Attempt]:
    """Return the latest two failed attempts, and the RETRY row of the one before, as far as they can be read."""
    attempts: list[_Attempt] = []
    for row in _read_rows(ctx, id, number):
        if row.fields[_KIND] == Kind.RETRY:
            retried = row.fields[_DETAIL]
            if retried.__class__ is not list or any(key.__class__ is not bytes for key in retried):
                break
            attempts.append(_Attempt([], frozenset(retried)))
            if len(attempts) == 3:
                break
        if attempts:
            attempts[-1].rows.append(row)
    return attempts


def _read_rows(ctx: ApplyContext, id: bytes, last: int) -> Iterator[_Row]:
    """Yield the rows from number ``last`` backwards, and stop at a limit or at a malformed row."""
    read_bytes = 0
    for number in range(last, max(-1, last - _ROWS_MAX), -1):
        key = keys.step_log_row(id, number)
        value = ctx.txn.get(Table.HISTORY, key) or b""
        ctx.add_cost(len(value))
        if (read_bytes := read_bytes + len(value)) > _BYTES_MAX:
            return
        try:
            fields = cbor.loads(value[_TIME_BYTES:])
        except ValueError:
            return
        if fields.__class__ is not list or len(fields) <= _MS or fields[_KEY].__class__ is not bytes:
            return
        if fields[_KIND] in (Kind.ERROR, Kind.RETRY) and len(fields) <= _DETAIL:
            return
        yield _Row(key, value, fields)


def _is_error_text(error: Any) -> bool:
    return error.__class__ is list and [part.__class__ for part in error] == [str, str, str]
