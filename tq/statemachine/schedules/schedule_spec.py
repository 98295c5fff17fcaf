"""The definition of a schedule: when it runs, which task it submits, and how it handles late and overlapping runs.

On the wire and in the log, a definition is a map called a *plan*. Fields with their default value may be omitted, and
are not stored. The expression and time zone are opaque strings here. Only the leader interprets them
(``tq/broker/leader/services/tick_crons.py``), and it validates them before it proposes the command.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, Unsupported
from tq.model.admin_options import SCHEDULE
from tq.model.enums import CRON_HEADER, CRON_TIME_HEADER, MISFIRES, OVERLAPS
from tq.model.task_options import Choice, Duration, Form, Timestamp
from tq.model.task_spec import ON_DONE, Spec, encode_with, parse

NO_ID: Final = bytes(limits.ID_BYTES)
FORBIDDEN_TASK_OPTIONS: Final = ("idempotency_key", "not_before_ms", "depends_on")
_CHECKED_MAX: Final = 256  # Every worker of a fleet declares the same schedules, so their checks are cached.
parse_task: Final = lru_cache(maxsize=_CHECKED_MAX)(parse)


@attrs.frozen
class ScheduleSpec:
    """A validated schedule definition.

    Attributes:
        task: The encoded task spec, with an ID of zeros.
        grace_ms: How late a run may be before it counts as missed.
        jitter_ms: The maximum random delay of each run.
    """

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
    def from_map(cls, fields: Mapping[str, Any], format_: int | None = None) -> ScheduleSpec:
        """Validate a map of fields. Raise InvalidRequest, PayloadTooLarge or Unsupported, naming the invalid field."""
        for name, value in fields.items():
            check = _CHECKS.get(name)
            if check is None:
                raise Unsupported(f"unknown schedule option {name[: limits.NAME_CHARS_MAX]!r}", detail={"field": name})
            if name == "task":
                _check_task(name, value, format_)
            else:
                check(name, value)
        for name in ("expression", "task"):
            if name not in fields:
                raise InvalidRequest.of(name, None, "every schedule needs this field")
        schedule = cls(**fields)
        _check_largest_run(schedule)
        return schedule

    @property
    def times(self) -> tuple[str, str]:
        """The expression and its time zone."""
        return self.expression, self.zone

    def to_map(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        return {field.name: value for field in _FIELDS if (value := getattr(self, field.name)) != field.default}

    def build_task(self, name: str, id: bytes, time_ms: int, earlier_runs: Sequence[bytes] = ()) -> Spec:
        """Return the task for the run at ``time_ms``. It waits until the ``earlier_runs`` have finished."""
        spec = parse(self.task)
        # The headers tell the task which schedule submitted it, and for which time.
        headers = {**dict(spec.headers), CRON_HEADER: name, CRON_TIME_HEADER: str(time_ms)}
        # The jitter, a random extra delay, is derived from the second half of the task's ID, so that all nodes compute
        # the same value.
        random_bits = int.from_bytes(id[8:], "big")
        return spec._replace(
            id=id,
            headers=tuple(sorted(headers.items())),
            delay_ms=min(spec.delay_ms + random_bits % (self.jitter_ms + 1), limits.DURATION_MS_MAX),
            depends_on=tuple(sorted([(earlier_id, ON_DONE) for earlier_id in earlier_runs])),
        )


_FIELDS: Final = attrs.fields(ScheduleSpec)


@lru_cache(maxsize=_CHECKED_MAX)
def _check_largest_run(schedule: ScheduleSpec) -> None:
    """Check that the largest possible run is still a valid task."""
    # Some overlap policies make a run depend on an earlier one, so the sample's ID must differ from that placeholder.
    sample_id = b"\1".rjust(limits.ID_BYTES, b"\0")
    earlier_runs = [NO_ID] if schedule.overlap in ("queue", "cancel") else []
    parse(
        encode_with(schedule.build_task("n" * limits.NAME_CHARS_MAX, sample_id, limits.TIME_MS_MAX, earlier_runs), ())
    )


def _check_string(name: str, value: object) -> None:
    if type(value) is not str or not 0 < len(value) <= limits.CRON_TEXT_CHARS_MAX:
        raise InvalidRequest.of(name, value, f"must be a string of 1 to {limits.CRON_TEXT_CHARS_MAX} characters")


def _choice_check(choices: tuple[str, ...]) -> Callable[[str, object], None]:
    def check(name: str, value: object) -> None:
        if value not in choices:
            raise InvalidRequest.of(name, value, f"must be one of {', '.join(choices)}")

    return check


def _integer_check(maximum: int) -> Callable[[str, object], None]:
    def check(name: str, value: object) -> None:
        if type(value) is not int:
            raise InvalidRequest.of(name, value, "must be an integer")
        if not 0 <= value <= maximum:
            raise InvalidRequest.out_of_range(name, value, 0, maximum)

    return check


def _check_timestamp(name: str, value: object) -> None:
    if value is not None:
        _integer_check(limits.TIME_MS_MAX)(name, value)


def _check_task(name: str, value: object, format_: int | None = None) -> None:
    """Validate a schedule's encoded task, which must be suitable for repeated submission."""
    if type(value) is not bytes:
        raise InvalidRequest.of(name, value, "must be an encoded task (bytes)")
    if len(value) > limits.CRON_TASK_BYTES_MAX:
        detail = {"field": name, "value": len(value), "bound": limits.CRON_TASK_BYTES_MAX}
        raise PayloadTooLarge(
            f"the schedule's task is {len(value):,} bytes, but the limit is {limits.CRON_TASK_BYTES_MAX:,}. "
            "Store large arguments elsewhere and pass a reference to them",
            detail=detail,
        )
    spec = parse_task(value, format_)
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
    "expression": _check_string,
    "task": _check_task,
    "zone": _check_string,
    **{field.wire_name: _check_for(field.form) for field in SCHEDULE},
}
assert _CHECKS.keys() == {field.name for field in _FIELDS}
