"""The options of a task: what may be said of one beside its type, payload, queue and priority.

All doors read this record. An option that is one text or one duration has a number in ``Option``, a field in ``Spec``
and a row in ``FIELDS``; its check, its bytes, the option of ``tq submit`` and the argument of HTTP follow from these.
One of another form has that at each door, by its name.

Only bounds are imported here: every ``tq --help`` reads this file.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from tq import limits

# ---- on the wire -----------------------------------------------------------------------------------


class Option(enum.IntEnum):
    """Numbers of the optional fields. A number is never used again for something else."""

    CONTENT_TYPE = 1
    DELAY_MS = 2
    NOT_BEFORE_MS = 3  # absolute; DELAY_MS or this
    EXPIRES_IN_MS = 4
    TIMEOUT_MS = 5
    DEADLINE_MS = 6
    RETRY = 7  # [attempts_max, base_ms, factor_milli, cap_ms, jitter_milli]
    UNIQUE = 8  # [key, during]; during: UNIQUE_PENDING | UNIQUE_RUNNING
    IDEMPOTENCY_KEY = 9
    TAGS = 10  # array of text, no two alike
    HEADERS = 11  # map of text to text
    RESULT_TTL_MS = 12
    DEPENDS_ON = 13  # array of [task id, on]; on: ON_SUCCESS | ON_FAILURE | ON_DONE
    ORDER_KEY = 14
    CONCURRENCY_KEY = 15  # text, or [text, how many at once]
    FAIR_KEY = 16
    INPUTS = 19  # array of [id of a task in DEPENDS_ON, what for]
    RATE_KEY = 20  # text, or [text, rate]
    DEBOUNCE = 22  # [key, wait_ms, at_most_ms]; 0: no end
    PROMISE = 23  # true: no worker runs it; it waits until somebody answers it
    KEPT_FOR = 24  # id of a task: this one stays with its result until that has ended
    UNDO_AFTER_MS = 25  # until what it did is undone, if its attempts have failed
    UNIQUE_MS = 21  # the key of UNIQUE is held for so long from the submit, whatever becomes of the task


FIRST_FORMAT: Final[dict[int, int]] = {
    Option.DEPENDS_ON: 3, Option.ORDER_KEY: 3, Option.CONCURRENCY_KEY: 3, Option.FAIR_KEY: 3, Option.INPUTS: 3, Option.RATE_KEY: 3, Option.UNIQUE_MS: 3, Option.DEBOUNCE: 3, Option.PROMISE: 4, Option.KEPT_FOR: 4, Option.UNDO_AFTER_MS: 4
}  # fmt: skip
"""The first format of log entries that may have an option, where that is not 1 (``tq/statemachine/format_version.py``).
In older ones it does not exist: a node of an older version refuses it, so all must."""
PREFERRED_FORMAT: Final[dict[int, int]] = {**FIRST_FORMAT, Option.DEPENDS_ON: 4}
"""The format whose rules are made for an option, as soon as every node knows them."""

Inputs = tuple[tuple[bytes, str], ...]
"""Tasks whose results, or errors, a task takes, and what for: the name of a parameter, or nothing."""


class Retry(NamedTuple):
    """When a failed attempt runs again; see ``tq.statemachine.attempts.retries``."""

    attempts_max: int = limits.ATTEMPTS_DEFAULT
    base_ms: int = limits.BACKOFF_BASE_MS_DEFAULT
    factor_milli: int = limits.BACKOFF_FACTOR_MILLI_DEFAULT
    cap_ms: int = limits.BACKOFF_CAP_MS_DEFAULT
    jitter_milli: int = limits.BACKOFF_JITTER_MILLI_DEFAULT


class Spec(NamedTuple):
    """A valid task, defaults filled in. Behind priority a field for each option, of the same name."""

    id: bytes
    type: str
    payload: bytes
    queue: str = "default"
    priority: int = limits.PRIORITY_DEFAULT
    content_type: str = "application/octet-stream"
    delay_ms: int = 0
    not_before_ms: int | None = None
    expires_in_ms: int | None = None
    timeout_ms: int | None = None
    deadline_ms: int | None = None
    retry: Retry = Retry()
    unique: tuple[str, int] | None = None
    idempotency_key: str | None = None
    tags: tuple[str, ...] = ()
    headers: tuple[tuple[str, str], ...] = ()  # sorted by name
    result_ttl_ms: int = limits.RESULT_TTL_MS_DEFAULT
    depends_on: tuple[tuple[bytes, int], ...] = ()  # sorted
    inputs: Inputs = ()
    order_key: str | None = None
    concurrency_key: tuple[str, int] | None = None  # with how many at once, from now on; 0: as it is
    fair_key: str | None = None
    rate_key: tuple[str, str] | None = None  # with the rate, from now on; empty: as it is
    unique_ms: int | None = None
    debounce: tuple[str, int, int] | None = None
    promise: bool = False
    kept_for: bytes | None = None
    undo_after_ms: int | None = None


# ---- as users say it -------------------------------------------------------------------------------


class Text(NamedTuple):
    """One line of text."""

    chars_max: int = limits.KEY_CHARS_MAX


class Duration(NamedTuple):
    """Seconds; on the wire whole ms, in an option whose name ends so."""

    minimum_ms: int = 1
    maximum_ms: int = limits.DURATION_MS_MAX


class Timestamp(NamedTuple):
    """A datetime or epoch seconds, or nothing; on the wire ms."""


class Choice(NamedTuple):
    """The first is the default."""

    choices: tuple[str, ...]


class Flag(NamedTuple):
    """True or False, which is the default."""


class Integer(NamedTuple):
    minimum: int = 0
    maximum: int = (1 << 63) - 1


Form = Text | Duration | Timestamp | Choice | Integer | Flag


class Field(NamedTuple):
    """What may be said.

    value, help: for the command line. form: None: each door has its own for it. flag: its name on the command line,
    where that is another one. is_many: it may be repeated there. is_carried: it means nothing to the broker, which
    stores it with the task, and shows it. default: on the command line.
    """

    name: str
    metavar: str
    help: str
    form: Form | None = None
    flag: str = ""
    is_repeatable: bool = False
    is_opaque: bool = False
    default: str | None = None

    @property
    def wire_name(self) -> str:
        """Its name on the wire."""
        return f"{self.name}_ms" if isinstance(self.form, (Duration, Timestamp)) else self.name


FIELDS: Final = (
    Field(
        "delay", "DURATION", "Wait at least this long before starting the task, such as 30s, 10m or 2h.", Duration(0)
    ),
    Field(
        "not_before",
        "TIME",
        "Do not start the task before this ISO 8601 timestamp. A timestamp without a time zone is local time.",
    ),
    Field("expires_in", "DURATION", "Expire the task if it has not started within this time.", Duration()),
    Field("timeout", "DURATION", "Maximum run time of each attempt.", Duration(), flag="attempt-timeout"),
    Field("deadline", "DURATION", "Maximum total time for the task to finish, across all attempts.", Duration()),
    Field("result_ttl", "DURATION", "How long to keep the result after the task finishes.", Duration(0)),
    Field(
        "undo_after",
        "DURATION",
        "How long you can retry a dead task before its compensations (undo steps) run. [default: 1d]",
        Duration(0),
    ),
    Field("retry", "N", "Maximum number of attempts, including the first. [default: 5]", flag="max-attempts"),
    Field("unique", "KEY", "Deduplication key. No new task is created while an unfinished task has the same key."),
    Field(
        "idempotency_key",
        "KEY",
        "Key that makes the submission safe to repeat. Submitting the same key again returns the original task.",
    ),
    Field(
        "order_key",
        "KEY",
        "Run tasks that share this key one at a time, in the order in which they became ready to run.",
        Text(),
    ),
    Field(
        "concurrency_key",
        "KEY",
        "Limit how many tasks that share this key run concurrently. Set the limit with --concurrency.",
    ),
    Field("concurrency", "N", "Set the concurrency limit for all tasks that share the --concurrency-key. [default: 1]"),
    Field("rate_key", "KEY", "Limit the rate at which tasks that share this key start. Set the limit with --rate."),
    Field("rate", "RATE", "Set the rate limit for all tasks that share the --rate-key, such as 100/s or 5/m."),
    Field(
        "fair_key",
        "KEY",
        "Key for fair scheduling, such as a customer ID. Tasks of equal priority start in round-robin order by key.",
        Text(),
    ),
    Field(
        "depends_on",
        "ID[:failure|:done]",
        "Run only after the task with this ID has completed. Append :failure to run if that task fails "
        "instead, or :done to run after any outcome. Can be repeated.",
        flag="after",
        is_repeatable=True,
    ),
    Field(
        "tags",
        "TAG",
        "Tag that you can use to filter tasks. Can be repeated.",
        flag="tag",
        is_repeatable=True,
        is_opaque=True,
    ),
    Field(
        "headers",
        "NAME=VALUE",
        "Header that the task's code can read. Can be repeated.",
        flag="header",
        is_repeatable=True,
        is_opaque=True,
    ),
    Field(
        "promise",
        "",
        "Create a promise instead of a regular task. No worker runs it. It waits until you complete it "
        "with tq complete.",
        Flag(),
    ),
    Field("kept_for", "ID", "Keep the new task and its result until the task with this ID has finished."),
    Field("content_type", "TYPE/SUBTYPE", "Media type of the payload, such as application/json.", is_opaque=True),
    Field(
        "id", "UUID", "Use this UUID as the task ID, so that repeating the command does not create a duplicate task."
    ),
)
"""In the order of ``tq submit --help``."""


def option_of(field: Field) -> Option:
    """That of a field which has one of its own."""
    return Option[field.wire_name.upper()]


SCALAR_OPTIONS: Final = {option_of(field): field.form for field in FIELDS if isinstance(field.form, (Text, Duration))}
"""Options that are one text or one duration."""
OPAQUE_OPTIONS: Final = sorted([option_of(field) for field in FIELDS if field.is_opaque])
"""Options that the broker keeps with the task and shows, and does nothing else with."""
DISPLAYED_FIELDS: Final = tuple([field.name for field in FIELDS if field.is_opaque and field.form is not None])
"""Fields that are shown to people because of that, each in a line."""
