"""Definitions of a task's options: everything except its type, payload, queue and priority.

All entry points use these definitions. An option that is a single string, duration or integer needs a number in
``Option``, a field in ``Spec`` and a row in ``FIELDS``. Its validation, its encoding, its ``tq submit`` option and its
HTTP argument are derived from those. An option of any other form is handled by name in each entry point.

Every ``tq --help`` loads this module, so it imports only ``limits``.
"""

import enum
from typing import Final, NamedTuple

from tq import limits

# ---- Wire format ------------------------------------------------------------------------------------


class Option(enum.IntEnum):
    """The wire numbers of the options. A number is never reused."""

    CONTENT_TYPE = 1
    DELAY_MS = 2
    NOT_BEFORE_MS = 3  # Unix time. Cannot be combined with DELAY_MS.
    EXPIRES_IN_MS = 4
    TIMEOUT_MS = 5
    DEADLINE_MS = 6
    RETRY = 7  # [attempts_max, base_ms, factor_milli, cap_ms, jitter_milli]
    UNIQUE = 8  # [key, during]; during: UNIQUE_PENDING | UNIQUE_RUNNING
    IDEMPOTENCY_KEY = 9
    TAGS = 10  # An array of distinct strings.
    HEADERS = 11  # A map of strings to strings.
    RESULT_TTL_MS = 12
    DEPENDS_ON = 13  # array of [task id, on]; on: ON_SUCCESS | ON_FAILURE | ON_DONE
    ORDER_KEY = 14
    CONCURRENCY_KEY = 15  # key, or [key, concurrency limit]
    FAIR_KEY = 16
    INPUTS = 19  # array of [ID of a task in DEPENDS_ON, parameter name]
    RATE_KEY = 20  # key, or [key, rate]
    DEBOUNCE = 22  # [key, wait_ms, at_most_ms]; an at_most_ms of 0 means no limit
    PROMISE = 23  # If true, no worker runs the task. It waits until a client completes it.
    KEPT_FOR = 24  # The ID of a task. This task and its result are kept until that task has finished.
    UNDO_AFTER_MS = 25  # The delay before compensations run, after the task has used all of its attempts.
    UNIQUE_MS = 21  # How long the UNIQUE key is held after submission, regardless of the task's outcome.
    LIMITS = 26  # array of [name, key | None, cost]


FIRST_FORMAT: Final[dict[int, int]] = {
    Option.DEPENDS_ON: 3,
    Option.ORDER_KEY: 3,
    Option.CONCURRENCY_KEY: 3,
    Option.FAIR_KEY: 3,
    Option.INPUTS: 3,
    Option.RATE_KEY: 3,
    Option.UNIQUE_MS: 3,
    Option.DEBOUNCE: 3,
    Option.PROMISE: 4,
    Option.KEPT_FOR: 4,
    Option.UNDO_AFTER_MS: 4,
    Option.LIMITS: 6,
}
"""The first log entry format that supports each option, if that is not 1 (see ``tq/statemachine/format_version.py``).

An older node rejects the option, so all nodes must reject it in entries of an older format.
"""

Inputs = tuple[tuple[bytes, str], ...]
"""The IDs of the tasks whose results or errors a task receives, each with a parameter name or an empty string."""


class Retry(NamedTuple):
    """A retry policy. See ``tq.statemachine.attempts.retries``."""

    attempts_max: int = 5  # Content hashes include this number for an omitted policy, so it can never change.
    base_ms: int = limits.BACKOFF_BASE_MS_DEFAULT
    factor_milli: int = limits.BACKOFF_FACTOR_MILLI_DEFAULT
    cap_ms: int = limits.BACKOFF_CAP_MS_DEFAULT
    jitter_milli: int = limits.BACKOFF_JITTER_MILLI_DEFAULT


OMITTED_RETRY: Final = Retry()
"""The policy of a task that sets none. Compare it by identity, because a task can set an equal one.

The broker decides how many attempts such a task has (``tq/statemachine/attempts/default_policy.py``).
"""


class LimitUse(NamedTuple):
    """One named limit that a task or step needs. See ``tq.model.named_limits``."""

    name: str
    key: str | None = None
    cost: int = 1


class Spec(NamedTuple):
    """A validated task, with defaults filled in. After ``priority``, there is one field for each ``Option``."""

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
    retry: Retry = OMITTED_RETRY
    unique: tuple[str, int] | None = None
    idempotency_key: str | None = None
    tags: tuple[str, ...] = ()
    headers: tuple[tuple[str, str], ...] = ()  # sorted by name
    result_ttl_ms: int = limits.RESULT_TTL_MS_DEFAULT
    depends_on: tuple[tuple[bytes, int], ...] = ()  # sorted
    inputs: Inputs = ()
    order_key: str | None = None
    concurrency_key: tuple[str, int] | None = None  # The key and its new limit, or 0 to keep the limit.
    fair_key: str | None = None
    rate_key: tuple[str, str] | None = None  # The key and its new rate, or "" to keep the rate.
    unique_ms: int | None = None
    debounce: tuple[str, int, int] | None = None
    promise: bool = False
    kept_for: bytes | None = None
    undo_after_ms: int | None = None
    limits: tuple[LimitUse, ...] = ()  # sorted by name


# ---- User-facing definitions -----------------------------------------------------------------------


class Text(NamedTuple):
    """The form of an option that is a single line of text."""

    chars_max: int = limits.KEY_CHARS_MAX


class Duration(NamedTuple):
    """The form of an option in seconds. On the wire it is an integer of milliseconds, and its name ends in ``_ms``."""

    minimum_ms: int = 1
    maximum_ms: int = limits.DURATION_MS_MAX


class Timestamp(NamedTuple):
    """The form of an optional datetime or Unix time in seconds. On the wire it is in milliseconds."""


class Choice(NamedTuple):
    """The form of an option with fixed choices, of which the first is the default."""

    choices: tuple[str, ...]


class Flag(NamedTuple):
    """The form of a boolean option that defaults to False."""


class Integer(NamedTuple):
    """The form of an integer option, with inclusive limits."""

    minimum: int = 0
    maximum: int = (1 << 63) - 1


Form = Text | Duration | Timestamp | Choice | Integer | Flag


class Field(NamedTuple):
    """The definition of one option.

    Attributes:
        metavar: The placeholder for the value in the command-line help.
        help: The command-line help.
        form: The type of the value, or None if each entry point parses it itself.
        flag: The name of the command-line option, if it differs from ``name``.
        is_repeatable: The command-line option can be repeated.
        is_opaque: The broker only stores and displays the value.
        default: The default on the command line.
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
        """The option's name in the protocol. Durations and times are sent in milliseconds, so they end in ``_ms``."""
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
    Field("retry", "N", "Maximum number of attempts, including the first. [default: 20]", flag="max-attempts"),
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
        "limits",
        "NAME[=COST][@KEY]",
        "Named limit that the task needs, with its cost (default 1) and an optional key. Can be repeated.",
        flag="limit",
        is_repeatable=True,
    ),
    Field(
        "fair_key",
        "KEY",
        "Key for fair scheduling, such as a customer ID. Tasks of equal priority start in round-robin order by key.",
        Text(),
    ),
    Field(
        "owner",
        "NAME",
        "Tenant or user whose work the task is. The tasks that it creates inherit the owner. It is also the default "
        "--fair-key.",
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
"""The task options, in the order of ``tq submit --help``."""


def option_of(field: Field) -> Option:
    """Return the ``Option`` that identifies this field in an encoded task. Raises KeyError if it has none."""
    return Option[field.wire_name.upper()]


SCALAR_OPTIONS: Final = {
    option_of(field): field.form for field in FIELDS if isinstance(field.form, (Text, Duration, Integer))
}
"""The options that are a single string, duration or integer, with their forms."""
OPAQUE_OPTIONS: Final = sorted([option_of(field) for field in FIELDS if field.is_opaque])
"""The options that the broker only stores and displays."""
DISPLAYED_FIELDS: Final = tuple([field.name for field in FIELDS if field.is_opaque and field.form is not None])
"""The opaque fields with a generic form, which are displayed to users with one line each."""
