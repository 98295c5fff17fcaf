"""tq's exceptions, each with a stable code, a retry hint and the party at fault.

Codes are part of the protocol and never change their meaning. An error is serialized as
``[code, message, retryable, retry_after_ms, leader, fault, detail]`` (see docs/internals/protocol.md), and the client
raises the class that is registered here for its code.
"""

import reprlib
from sys import maxsize
from typing import Any, ClassVar, Literal

from tq.util.redact import find_key_id, mask_secrets

Fault = Literal["caller", "broker", "cluster"]
SHOWN_CHARS_MAX = 80
"""The maximum length of a value that is quoted in an error message."""
NOT_AGAIN = "Not tried again: "
"""Starts the last line of a traceback when the worker knows why the task is not retried. Older releases parse it."""

ERRORS: dict[str, type[TqError]] = {}
"""The exception class for each error code. Subclasses of ``TqError`` register themselves."""


class TqError(Exception):
    """The base class of tq's errors.

    Attributes:
        message: The human-readable description, with any API key secrets masked.
        code: A stable, uppercase identifier such as ``NOT_FOUND``. It is the same in Python, in JSON and on the wire.
        status: The corresponding HTTP status code.
        retryable: Whether the same request may succeed if you repeat it later.
        fault: Who needs to act: ``"caller"``, ``"broker"`` (its operator) or ``"cluster"`` (a temporary condition such
            as a leader election).
        retry_after: The suggested number of seconds to wait before retrying, or None.
        leader: The client address of the node to contact instead, or None.
        detail: Machine-readable details, such as ``field``, ``value`` and ``bound``. The message is complete without
            them. If ``sent`` is true, the request may have been applied, whatever the error's class. A rejection then
            lists the IDs of the affected tasks in ``ids``.
    """

    code: ClassVar[str] = "INTERNAL"
    status: ClassVar[int] = 500
    retryable: bool = False
    fault: Fault = "broker"

    def __init__(
        self,
        message: str,
        *,
        retry_after: float | None = None,
        leader: str | None = None,
        detail: dict[str, Any] | None = None,
    ) -> None:
        self.message = mask_secrets(message)
        super().__init__(self.message)
        self.retry_after = retry_after
        self.leader = leader
        self.detail: dict[str, Any] = detail or {}

    def __init_subclass__(cls, **kwargs: object) -> None:
        """Register a subclass that has its own ``code``, so that a received error with that code gets this class."""
        super().__init_subclass__(**kwargs)
        if "code" in cls.__dict__:
            if cls.code in ERRORS:
                raise TypeError(f"error code {cls.code} is registered twice")
            ERRORS[cls.code] = cls


class InternalError(TqError):
    """The broker encountered a bug or a broken invariant. Its log has the details."""

    code = "INTERNAL"


class ProtocolError(TqError):
    """The peer sent data that violates tq's wire protocol, so the connection is closed."""

    code = "PROTOCOL"
    status = 400
    fault = "caller"


class InvalidRequest(TqError):
    """An argument or field has the wrong type or is out of range.

    ``detail`` usually contains the ``field``, its ``value`` and the violated constraint (``bound``).
    """

    code = "INVALID"
    status = 400
    fault = "caller"

    @classmethod
    def of(cls, field: str, value: object, bound: str, **detail: object) -> InvalidRequest:
        """Create an error with the message "``field`` is ``value``: ``bound``".

        Args:
            field: The name of the invalid argument or field.
            value: The invalid value. The message shows at most 80 characters of it.
            bound: The rule that the value violates, such as ``"must be a number"``.
            detail: Further entries for ``detail``.
        """
        shown = _format_value(value)
        return cls(f"{field} is {shown}: {bound}", detail={"field": field, "value": shown, "bound": bound, **detail})

    @classmethod
    def out_of_range(cls, field: str, value: object, minimum: int, maximum: int) -> InvalidRequest:
        """Create an error for an integer outside an inclusive range. ``detail["range"]`` has the two limits."""
        return cls.of(field, value, f"must be between {minimum} and {maximum}", range=[minimum, maximum])


_REPR = reprlib.Repr()  # Unlike repr(), it survives a __repr__ that raises.
_REPR.maxother = maxsize


def _format_value(value: object) -> str:
    """Return a truncated ``repr`` of the value, or a placeholder if ``repr`` fails."""
    if isinstance(value, str):
        value = mask_secrets(value)
    if isinstance(value, (str, bytes)):
        value = value[:SHOWN_CHARS_MAX]
    shown = mask_secrets(_REPR.repr_instance(value, 1))  # A container can hold an API key too.
    # reprlib returns this placeholder if __repr__ raises, as it does for an integer with thousands of digits.
    if shown == f"<{type(value).__name__} instance at {id(value):#x}>":
        return f"a value of type {type(value).__name__} that cannot be shown"
    return shown if len(shown) <= SHOWN_CHARS_MAX else shown[: SHOWN_CHARS_MAX - 3] + "..."


def check_leak(text: str) -> None:
    """Raise ``InvalidRequest`` if ``text``, which is about to be used as a name, contains an API key's secret."""
    id = find_key_id(text)
    if id is not None:
        raise InvalidRequest(
            f"the request was rejected because a name in it contains the secret of API key {id}. Treat the key as "
            f"leaked: run `tq keys revoke {id}` or `tq keys rotate {id} --keep 0`",
            detail={"key": id},
        )


class Unsupported(TqError):
    """The broker does not support this request, field or feature, usually because a node runs an older version."""

    code = "UNSUPPORTED"
    status = 501
    fault = "caller"


class PayloadTooLarge(TqError):
    """A payload, result or request exceeds its size limit. Payloads and results are limited to 10 MiB."""

    code = "TOO_LARGE"
    status = 413
    fault = "caller"

    @classmethod
    def of(cls, field: str, size: int, bound: int, what: str = "") -> PayloadTooLarge:
        """Create an error for a value that exceeds a size limit.

        Args:
            field: The name of the argument or field that is too large.
            size: The value's size, in bytes.
            bound: The limit, in bytes.
            what: A description of the value, which the message uses instead of the field's name.
        """
        text = (
            f"{what or f'the {field}'} has {size:,} bytes, which exceeds the limit of {bound:,}. "
            "Store large data elsewhere and send a reference to it"
        )
        return cls(text, detail={"field": field, "value": size, "bound": bound})


class NotFound(TqError):
    """The task or other requested object does not exist.

    If the task was recently deleted by a purge, ``detail["purged"]`` is True. If the node could not confirm with the
    leader that the object does not exist, ``detail["unconfirmed"]`` is True.
    """

    code = "NOT_FOUND"
    status = 404
    fault = "caller"


class Conflict(TqError):
    """The request conflicts with existing data.

    For example, the task ID or idempotency key belongs to a task with different content, or a promise already has a
    different result.
    """

    code = "CONFLICT"
    status = 409
    fault = "caller"


class InvalidState(TqError):
    """The operation is not allowed in the current state, for example retrying a task that is still running."""

    code = "INVALID_STATE"
    status = 409
    fault = "caller"


class StaleFence(TqError):
    """The broker rejected a worker's request because the attempt that sent it has lost its lease on the task.

    Another worker may be running the task by now. The broker detects this from the attempt's outdated fencing token.
    """

    code = "STALE"
    status = 409
    fault = "caller"


class SessionLost(TqError):
    """The cluster has ended the worker session, for example after missed heartbeats. Open a new session."""

    code = "SESSION_LOST"
    status = 404
    fault = "caller"


class NotDone(TqError):
    """This item was not submitted because another item in the same atomic batch was rejected."""

    code = "NOT_DONE"
    status = 409
    fault = "caller"


class BatchRefused(TqError):
    """An atomic batch was rejected entirely, or some calls in ``Task.submit_many`` were rejected.

    Attributes:
        items: The outcome for each item in the batch, in order.
    """

    code = "BATCH_REFUSED"
    status = 409
    fault = "caller"

    def __init__(self, message: str, *, items: list[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(message, **kwargs)
        self.items: list[Any] = items or []


class Unauthenticated(TqError):
    """The brokers require an API key, and the client's key is missing, invalid, expired or revoked."""

    code = "UNAUTHENTICATED"
    status = 401
    fault = "caller"


class PermissionDenied(TqError):
    """The API key does not have permission for this operation or queue."""

    code = "PERMISSION_DENIED"
    status = 403
    fault = "caller"


class WrongHost(TqError):
    """The HTTP request names a host that this server does not serve, which can indicate DNS rebinding."""

    code = "WRONG_HOST"
    status = 421
    fault = "caller"


class Backpressure(TqError):
    """The broker has reached a capacity limit and did not accept the request. Retry after ``retry_after`` seconds."""

    code = "BACKPRESSURE"
    status = 503
    retryable = True


class QueueFull(Backpressure):
    """The task was not accepted because its queue has reached ``max_length``. Retry later, or raise the limit."""

    code = "QUEUE_FULL"
    status = 429


class DiskFull(Backpressure):
    """The broker is low on disk space and is rejecting submissions. Operations that free space still work."""

    code = "DISK_FULL"


class RateLimited(Backpressure):
    """The request was rejected because it exceeds the API key's rate limit. Retry after ``retry_after`` seconds."""

    code = "RATE_LIMITED"
    status = 429


class NotLeader(TqError):
    """The request needs the leader, and this node is not the leader. ``leader`` has its address, if known."""

    code = "NOT_LEADER"
    status = 503
    retryable = True
    fault = "cluster"


class BrokerUnavailable(TqError):
    """No broker could be reached, or none responded in time. The request may or may not have been applied.

    It is safe to repeat a submission with the same task ID or idempotency key.
    """

    code = "UNAVAILABLE"
    status = 503
    retryable = True
    fault = "cluster"


class WaitTimeout(TqError):
    """The task or bulk operation did not finish within the time that you waited. The timeout does not cancel it."""

    code = "WAIT_TIMEOUT"
    status = 409
    retryable = True
    fault = "caller"


class RemoteError(Exception):
    """The error that prevented a task from completing, as its worker reported it for the last attempt.

    It is available as the ``remote`` attribute of ``TaskFailed`` and the related errors. If the task ended without an
    exception from its handler, this describes what happened instead. Instances with equal attributes compare equal.

    Attributes:
        type: The exception's class name, including its module. It can also be ``WorkerLost``, ``DeadlinePassed``,
            ``TaskExpired``, ``TaskCancelled`` or ``TaskSkipped``.
        message: The error message.
        traceback: The worker's formatted traceback.
    """

    def __init__(self, type: str, message: str, traceback: str) -> None:
        super().__init__(": ".join(filter(None, (type, message))))
        self.type = type
        self.message = message
        self.traceback = traceback

    def __reduce__(self) -> Any:
        return RemoteError, (self.type, self.message, self.traceback)

    def __eq__(self, other: object) -> bool:
        # `__reduce__` returns the type, message and traceback, so this compares those three.
        return isinstance(other, RemoteError) and self.__reduce__() == other.__reduce__()

    def __hash__(self) -> int:
        # Equal errors have equal messages, so the length is a valid hash.
        return len(self.message)


class TaskFailed(TqError):
    """The task has no result because it failed permanently (its state is ``dead``).

    The message includes the error of the last attempt and the worker's traceback.

    Attributes:
        remote: That error as a ``RemoteError``, with separate ``type``, ``message`` and ``traceback`` attributes. It is
            also this exception's ``__cause__``.
    """

    code = "TASK_FAILED"
    status = 409
    fault = "caller"
    remote: RemoteError | None = None


class TaskCancelled(TqError):
    """The task has no result because it was cancelled."""

    code = "TASK_CANCELLED"
    status = 409
    fault = "caller"
    remote: RemoteError | None = None


class TaskExpired(TqError):
    """The task has no result because it did not start within ``expires_in`` seconds."""

    code = "TASK_EXPIRED"
    status = 409
    fault = "caller"
    remote: RemoteError | None = None


class TaskSkipped(TqError):
    """The task has no result because it was skipped without running.

    A task is skipped when a task that it depends on does not have the required outcome. For example, the rest of a
    chain is skipped after one of its tasks fails.
    """

    code = "TASK_SKIPPED"
    status = 409
    fault = "caller"
    remote: RemoteError | None = None


class NotInHandler(TqError):
    """A feature that needs a running task, such as ``current()``, was used outside one."""

    code = "NOT_IN_HANDLER"
    fault = "caller"


class ResourceFailed(TqError):
    """A worker could not create a resource that its tasks need, such as an injected dependency or a child process."""

    code = "RESOURCE_FAILED"
    fault = "caller"


class ConfigError(TqError):
    """The configuration is invalid. The message names the setting and explains how to fix it."""

    code = "CONFIG"
    fault = "caller"


class DataDamaged(TqError):
    """Stored data is corrupt, so the node cannot start. The message gives the file, offset and recovery command."""

    code = "DATA_DAMAGED"


class StorageFailed(TqError):
    """A disk write or sync failed, for example on a full disk. The node stops without acknowledging the write."""

    code = "STORAGE_FAILED"


ERRORS.setdefault(TqError.code, InternalError)


def to_wire(error: TqError) -> list[Any]:
    """Serialize an error as ``[code, message, retryable, retry_after_ms | None, leader | None, fault, detail]``."""
    after_ms = None if error.retry_after is None else round(error.retry_after * 1000)
    return [error.code, error.message, error.retryable, after_ms, error.leader, error.fault, error.detail]


def from_wire(fields: list[Any]) -> TqError:
    """Deserialize an error. An unknown code becomes a plain ``TqError`` with the sender's retry hint and fault."""
    code, message, retryable, after_ms, leader, fault, detail = fields
    after = None if after_ms is None else after_ms / 1000
    cls = ERRORS.get(code)
    if cls is not None:
        return cls(message, retry_after=after, leader=leader, detail=detail)
    error = TqError(f"{code}: {message}", retry_after=after, leader=leader, detail=detail)
    error.retryable = retryable
    error.fault = fault
    return error
