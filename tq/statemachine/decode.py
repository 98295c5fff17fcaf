"""From the array in an entry to a command, checked: whoever applies it may rely on kinds and sizes.

A command that is not right becomes an error, equal on every node; it never becomes an exception in ``apply``. What is
checked here is form (kinds, sizes of ids, whole numbers in range); what depends on
the state is checked where it is used.
"""

from __future__ import annotations

from typing import Any, Final, get_type_hints

import attrs

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, TqError, Unsupported
from tq.model import cbor
from tq.model.enums import Outcome
from tq.statemachine import command_fields as f
from tq.statemachine import commands
from tq.statemachine.attempts.error_text import pack_error
from tq.statemachine.commands import FORMAT, FORMAT_BY_FAIL_LENGTH, Command, JobStart, NotesChange, Report


def decode(array: Any, format_: int = FORMAT) -> Command | TqError:
    """One item of the list of commands of an entry of this format."""
    if array.__class__ is not list or not array or array[0].__class__ is not int:
        return InvalidRequest("invalid log command: expected an array that starts with the command number")
    cls = _COMMANDS_BY_FORMAT[format_].get(array[0])
    if cls is None:
        return Unsupported(f"log command {array[0]} does not exist in entry format {format_}")
    checks = _CHECKS[cls]
    if len(array) - 1 != len(checks):
        return InvalidRequest(f"invalid {cls.__name__} command: expected {len(checks)} fields, got {len(array) - 1}")
    for (field, check, bound), value in zip(checks, array[1:], strict=True):
        if not check(value):
            return InvalidRequest.of(f"{cls.__name__}.{field}", value, bound)
    command = cls(*array[1:])
    if cls is JobStart and command.format > format_:
        return InvalidRequest.of("filter", array[3], f"log entry format {format_} does not support this filter")
    if cls is NotesChange and command.format > format_:
        return InvalidRequest.of("items", array[1], f"log entry format {format_} does not support ranked values")
    if cls is Report:
        return _validate_report(command, format_) or command  # type: ignore[arg-type]
    return command


def encode(command: Command) -> bytes:
    """The array of a command; the opposite of ``decode``."""
    cls = command.__class__
    if cls is Report:
        return _encode_report(command)  # type: ignore[arg-type]
    return cbor.dumps(to_array(command))


def to_array(command: Command) -> list[object]:
    cls = command.__class__
    return [int(cls.OP), *[getattr(command, field) for field in _FIELD_NAMES[cls]]]


def _encode_report(command: Report) -> bytes:
    """Long messages of errors are laid out, see ``statemachine/attempts/error_text.py``. By hand, to the same bytes in
    half the time: the library takes longer for these small arrays than for anything else in an entry, and there is one
    a task."""
    heads: dict[str, bytes] = {}  # of results, by content type
    whole, data = cbor.dumps_uint, cbor.dumps_bytes
    parts = [
        cbor.array_header(4),
        cbor.dumps(int(Report.OP)),
        data(command.session),
        cbor.array_header(len(command.items)),
    ]
    items: list[list[Any]] = command.items
    for item in items:
        id, fence, outcome, body = item
        if (
            outcome != _COMPLETE
            or fence.__class__ is not int
            or len(id) != limits.ID_BYTES
            or body.__class__ is not list
            or len(body) != 2
            or body[1].__class__ is not bytes
        ):
            if outcome == Outcome.FAIL and _is_outcome_body(outcome, body):
                item = [id, fence, outcome, [pack_error(body[0]), *body[1:]]]
            parts.append(cbor.dumps(item))  # whoever applies it judges
            continue
        content_type, result = body
        head = heads.get(content_type)
        if head is None:
            head = heads[content_type] = cbor.dumps(_COMPLETE) + cbor.array_header(2) + cbor.dumps(content_type)
        parts += (_ITEM_PREFIX, id, whole(fence), head, data(result))
    parts.append(cbor.dumps(command.draw))
    return b"".join(parts)


_COMPLETE: Final = int(Outcome.COMPLETE)
_ITEM_PREFIX: Final = cbor.dumps([bytes(limits.ID_BYTES), None, None, None])[:2]  # and of its id


# ---- plans --------------------------------------------------------------------------------------------


def _read_field_checks(cls: type[Command]) -> tuple[tuple[str, f.Check, str], ...]:
    """Of each field its name, its check, and what is said of a wrong one."""
    hints = get_type_hints(cls, include_extras=True)
    return tuple([(field.name, *hints[field.name].__metadata__) for field in attrs.fields(cls)])


_CHECKS: Final = {
    cls: _read_field_checks(cls)
    for cls in vars(commands).values()
    if isinstance(cls, type) and issubclass(cls, Command) and cls is not Command
}
_COMMANDS_BY_FORMAT: Final = {
    format_: {int(cls.OP): cls for cls in _CHECKS if format_ >= cls.SINCE} for format_ in range(1, FORMAT + 1)
}
_FIELD_NAMES: Final = {cls: tuple([name for name, _, _ in checks]) for cls, checks in _CHECKS.items()}


# ---- outcomes -----------------------------------------------------------------------------------------


def _validate_report(command: Report, format_: int) -> TqError | None:
    """A batch with one wrong item is refused as a whole: the worker's core made it, and would make it again."""
    for item in command.items:
        id, fence, outcome, body = item
        if id.__class__ is not bytes or len(id) != limits.ID_BYTES:
            return InvalidRequest.of("items.id", id, f"must be {limits.ID_BYTES} bytes")
        if fence.__class__ is not int or not 0 <= fence <= f.U63_MAX:
            return InvalidRequest.of("items.fence", fence, "must be a non-negative integer")
        if outcome == _COMPLETE and outcome.__class__ is int:
            if (
                body.__class__ is not list
                or len(body) != 2
                or body[0].__class__ is not str
                or body[1].__class__ is not bytes
                or len(body[0]) > limits.CONTENT_TYPE_CHARS_MAX
            ):
                return InvalidRequest.of("items.body", body, "must be [content type, bytes] for a completion")
            if len(body[1]) > limits.RESULT_BYTES_MAX:
                return _result_too_large(len(body[1]))
        elif not _is_outcome_body(outcome, body) or format_ < _outcome_format(outcome, body):
            return InvalidRequest.of("items.body", [outcome, body], "must be a supported outcome with a valid body")
    return None


def _outcome_format(outcome: Any, body: Any) -> int:
    return FORMAT_BY_FAIL_LENGTH[len(body)] if outcome == Outcome.FAIL else _FORMAT_BY_OUTCOME.get(outcome, 1)


_FORMAT_BY_OUTCOME: Final[dict[object, int]] = {Outcome.UNSTARTED: 3, Outcome.FOLLOW: 3, Outcome.WAIT: 4}


def _is_outcome_body(outcome: Any, body: Any) -> bool:
    if outcome.__class__ is not int:
        return False
    if outcome == Outcome.FAIL:
        return (
            body.__class__ is list
            and len(body) in FORMAT_BY_FAIL_LENGTH
            and f.is_error(body[0])
            and body[1].__class__ is bool
            and (body[2] is None or f.is_duration(body[2]))
            and all(map(f.is_boolean, body[3:]))
        )  # fmt: skip
    if outcome == Outcome.SNOOZE:
        return f.is_duration(body)
    if outcome == Outcome.FOLLOW:
        return body.__class__ is list and len(body) == 2 and f.is_id(body[0]) and f.is_string(body[1])
    if outcome == Outcome.WAIT:
        return f.is_wait(body)
    return outcome in (Outcome.RELEASE, Outcome.CANCELLED, Outcome.UNSTARTED) and body is None


def _result_too_large(size: int) -> PayloadTooLarge:
    return PayloadTooLarge(
        f"the result is {size:,} bytes, but the limit is {limits.RESULT_BYTES_MAX:,}. Store it elsewhere and return a "
        "reference to it",
        detail={"field": "result", "value": size, "bound": limits.RESULT_BYTES_MAX},
    )
