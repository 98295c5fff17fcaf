"""What is said of a schedule: when, which task, and what if it is late or the last run has not ended.

A plan is a map, on the wire and in the log; what has its default may be left out, and is not stored.
Expression and zone are text here: only the leader can tell what they mean
(``tq/broker/leader/services/tick_crons.py``), and it has asked before it proposed them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, Unsupported
from tq.model.admin_options import SCHEDULE
from tq.model.enums import CRON_HEADER, CRON_TIME_HEADER, MISFIRES, OVERLAPS
from tq.model.task_options import Choice, Duration, Form, Timestamp
from tq.model.task_spec import ON_DONE, Spec, encode, parse

NO_ID: Final = bytes(limits.ID_BYTES)
FORBIDDEN_TASK_OPTIONS: Final = ("idempotency_key", "not_before_ms", "depends_on")


@attrs.frozen
class ScheduleSpec:
    """``task``: as in SUBMIT, with an id of zeros. ``grace_ms``: so late a run is not missed yet. ``jitter_ms``: runs
    are late by chance, up to that."""

    expression: str
    task: bytes
    zone: str = "UTC"
    start_ms: int | None = None
    end_ms: int | None = None
    misfire: str = MISFIRES[0]
    grace_ms: int = limits.CRON_GRACE_MS_DEFAULT
    overlap: str = OVERLAPS[0]
    jitter_ms: int = 0

    @classmethod
    def from_map(cls, fields: Mapping[str, Any]) -> ScheduleSpec:
        """Raises InvalidRequest, PayloadTooLarge or Unsupported, naming the field."""
        for name, value in fields.items():
            check = _CHECKS.get(name)
            if check is None:
                raise Unsupported(f"unknown schedule option {name[: limits.NAME_CHARS_MAX]!r}", detail={"field": name})
            check(name, value)
        for name in ("expression", "task"):
            if name not in fields:
                raise InvalidRequest.of(name, None, "every schedule needs this field")
        plan = cls(**fields)
        late, behind = b"\1".rjust(limits.ID_BYTES, b"\0"), [NO_ID] if plan.overlap in ("queue", "cancel") else []
        parse(plan.build_task("n" * limits.NAME_CHARS_MAX, late, limits.TIME_MS_MAX, behind))  # all that a run may have
        return plan

    def to_map(self) -> dict[str, Any]:
        return {field.name: value for field in _FIELDS if (value := getattr(self, field.name)) != field.default}

    def build_task(self, name: str, id: bytes, time_ms: int, behind: Sequence[bytes] = ()) -> bytes:
        """The task for one of its times. ``behind``: it waits for the end of these."""
        spec = parse(self.task)
        headers = {**dict(spec.headers), CRON_HEADER: name, CRON_TIME_HEADER: str(time_ms)}
        chance = int.from_bytes(id[8:], "big")
        return encode(
            spec._replace(
                id=id,
                headers=tuple(sorted(headers.items())),
                delay_ms=min(spec.delay_ms + chance % (self.jitter_ms + 1), limits.DURATION_MS_MAX),
                depends_on=tuple(sorted([(one, ON_DONE) for one in behind])),
            )
        )


_FIELDS: Final = attrs.fields(ScheduleSpec)


def _check_string(name: str, value: object) -> None:
    if type(value) is not str or not 0 < len(value) <= limits.CRON_TEXT_CHARS_MAX:
        raise InvalidRequest.of(name, value, f"must be a string of 1 to {limits.CRON_TEXT_CHARS_MAX} characters")


def _choice_check(words: tuple[str, ...]) -> Callable[[str, object], None]:
    def check(name: str, value: object) -> None:
        if value not in words:
            raise InvalidRequest.of(name, value, f"must be one of {', '.join(words)}")

    return check


def _integer_check(most: int) -> Callable[[str, object], None]:
    def check(name: str, value: object) -> None:
        if type(value) is not int:
            raise InvalidRequest.of(name, value, "must be an integer")
        if not 0 <= value <= most:
            raise InvalidRequest.of(name, value, f"must be between 0 and {most}")

    return check


def _check_timestamp(name: str, value: object) -> None:
    if value is not None:
        _integer_check(limits.TIME_MS_MAX)(name, value)


def _check_task(name: str, value: object) -> None:
    if type(value) is not bytes:
        raise InvalidRequest.of(name, value, "must be an encoded task (bytes)")
    if len(value) > limits.CRON_TASK_BYTES_MAX:
        detail = {"field": name, "value": len(value), "bound": limits.CRON_TASK_BYTES_MAX}
        raise PayloadTooLarge(
            f"the schedule's task is {len(value):,} bytes, but the limit is {limits.CRON_TASK_BYTES_MAX:,}. Store large "
            "arguments elsewhere and pass a reference to them",
            detail=detail,
        )
    spec = parse(value)
    if spec.id != NO_ID:
        raise InvalidRequest.of("id", spec.id, "a schedule's task cannot have an ID, because each run gets a new one")
    for field in FORBIDDEN_TASK_OPTIONS:
        if getattr(spec, field) != getattr(_DEFAULT_SPEC, field):
            raise InvalidRequest.of(
                field,
                getattr(spec, field),
                "a schedule's task cannot have this option, because it is submitted repeatedly",
            )


def _check_for(form: Form | None) -> Callable[[str, object], None]:
    match form:
        case Choice():
            return _choice_check(form.choices)
        case Duration():
            return _integer_check(form.maximum_ms)
        case Timestamp():
            return _check_timestamp
    return _check_string


_DEFAULT_SPEC: Final = Spec(NO_ID, "", b"")
_CHECKS: Final[dict[str, Callable[[str, object], None]]] = {
    "expression": _check_string, "task": _check_task, "zone": _check_string, **{field.wire_name: _check_for(field.form) for field in SCHEDULE}
}  # fmt: skip
assert _CHECKS.keys() == {field.name for field in _FIELDS}
