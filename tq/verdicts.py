"""Exceptions that a task raises to control its retries, and ``Stopped``, which interrupts a running task.

Any other exception fails the attempt. The task is then retried after its backoff, if it has attempts left.
"""

import datetime
import math
from typing import Any, Final, Protocol, runtime_checkable
lazy from email.utils import parsedate_to_datetime

from tq.util.units import Seconds, as_seconds

_UNSPECIFIED_DELAY_S: Final = 1


class Verdict(Exception):
    """The base class of ``RetryAfter``, ``Snooze`` and ``Fatal``. Raise one of those instead of this class."""

    def __reduce__(self) -> Any:
        """Pickle the exception so that unpickling does not call ``__init__``.

        By default, unpickling passes the message to ``__init__``, but ``Snooze`` and ``RetryAfter`` expect seconds.
        """
        return _again, (type(self), self.args), self.__dict__  # `_again` creates the instance with `__new__` only.


class RetryAfter(Verdict):
    """An exception that fails the current attempt and sets the delay before the next one.

    The attempt counts toward ``max_attempts``. To postpone a task without using up an attempt, raise ``Snooze``.

    Args:
        seconds: The delay before the next attempt, which replaces the task's normal backoff. It takes the same
            values as in ``Snooze``, but None or an empty string keeps the normal backoff.
        message: The error message to record for this attempt.

    Raises:
        ValueError: ``seconds`` is neither a finite number nor a valid ``Retry-After`` value.

    Example:
        ```python
        if response.status_code == 429:
            raise RetryAfter(30, "rate limited")
        ```
    """

    _is_unspecified = False

    def __init__(self, seconds: Seconds | str | None, message: str = "") -> None:
        self.seconds = _to_seconds("RetryAfter", seconds)
        self._is_unspecified = seconds is None or (isinstance(seconds, str) and not seconds.strip())
        delay = "the task's backoff" if self._is_unspecified else f"{self.seconds:g} s"
        super().__init__(message or f"retry requested after {delay}")


@runtime_checkable
class Pausable(Protocol):
    """The part of a ``Limit`` that identifies it."""

    @property
    def name(self) -> str: ...

    @property
    def fixed_key(self) -> str | None: ...


class Snooze(Verdict):
    """An exception that postpones the current task without using up an attempt.

    A task can be snoozed 1,000 times. A further snooze counts as a failure.

    With ``pause``, all tasks and steps that share a limit wait too, as they should after an HTTP 429. The estimated
    costs of the caller are refunded. In a step that has ``limits``, only that step waits and tries again, without using
    up a try. The caller's own delay doubles with each further pause that it starts without progress, up to an hour.

    Args:
        seconds: The delay before the task runs again. You can pass the HTTP header ``Retry-After`` as it arrives: a
            number as text, a date, or None if it is missing, which means one second. A time in the past means no delay.
        pause: A ``Limit`` to close for ``seconds``, up to one day. If the caller has the limit with a key, only that
            key is closed.

    Raises:
        ValueError: ``seconds`` is neither a finite number nor a valid ``Retry-After`` value.
        TypeError: ``pause`` is not a ``Limit``.

    Example:
        ```python
        if not export_is_ready():
            raise Snooze(60)
        ```
    """

    pause: Pausable | None = None

    def __init__(self, seconds: Seconds | str | None, *, pause: Pausable | None = None) -> None:
        self.seconds = _to_seconds("Snooze", seconds)
        if pause is not None:
            if not isinstance(pause, Pausable):
                raise TypeError(f"Snooze(pause={pause!r}): `pause` must be a limit that `app.limit()` has returned")
            self.pause = pause
        super().__init__(f"snoozed for {self.seconds:g} s")


class Fatal(Verdict):
    """An exception that fails the current task permanently and moves it to the dead-letter queue, without retries.

    Args:
        message: The error message to record for the task.

    Example:
        ```python
        if "@" not in address:
            raise Fatal(f"invalid email address: {address}")
        ```
    """

    may_fit_elsewhere = False
    """Whether a worker with another version of the code might be able to run the task. Set by tq."""
    needs_newer_code = False
    """Whether the task has a parameter or field that this worker's code lacks. Set by tq."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


class Stopped(BaseException):
    """The exception that tq raises inside a running task to interrupt it.

    A ``def`` task receives it when the task is cancelled, times out or loses its lease. A durable task also receives it
    from a wait when the task is suspended.

    It derives from ``BaseException``, so ``except Exception`` does not catch it. If you catch it to clean up, raise it
    again.
    """


def parts_of(error: BaseException) -> list[BaseException]:
    """Return the leaves of a nested exception group, or a list with the error itself if it is not a group.

    Nurseries and task groups wrap all errors in an exception group.
    """
    leaves, pending = [], [error]
    while pending:
        current = pending.pop()
        if isinstance(current, BaseExceptionGroup):
            pending += reversed(current.exceptions)
        else:
            leaves.append(current)
    return leaves


def deciding(error: BaseException) -> BaseException:
    """Return the exception that determines whether and when a failed task is retried.

    An ordinary exception is returned unchanged. For an exception group, the first rule that applies is used:

    - If the group contains a ``Fatal``, return that.
    - If it contains one exception, or only ``Snooze`` and ``RetryAfter`` exceptions, return the first.
    - Return the group itself.
    """
    parts = parts_of(error)
    for part in parts:
        if isinstance(part, Fatal):
            return part
    return parts[0] if len(parts) == 1 or all(isinstance(part, Verdict) for part in parts) else error


def keeps_backoff(error: BaseException) -> bool:
    """Return whether the error is a ``RetryAfter`` that was given no delay, either initially or through ``seconds``."""
    return isinstance(error, RetryAfter) and error._is_unspecified and error.seconds == _UNSPECIFIED_DELAY_S


def _again(kind: type[Verdict], args: tuple[Any, ...]) -> Verdict:
    """Recreate a ``RetryAfter``, ``Snooze`` or ``Fatal`` during unpickling, without calling its ``__init__``.

    Pickles contain this function's name, so it must not be renamed.
    """
    return kind.__new__(kind, *args)


def _to_seconds(name: str, seconds: Seconds | str | None) -> float:
    try:
        if isinstance(seconds, str):
            number = parse_retry_after(seconds) if seconds.strip() else _UNSPECIFIED_DELAY_S
        else:
            number = _UNSPECIFIED_DELAY_S if seconds is None else as_seconds(seconds)
        if math.isfinite(number):
            return max(0, number if isinstance(number, int) else float(number))
        shown = repr(seconds)
    except TypeError, ValueError:
        shown = repr(seconds)
    except OverflowError:  # The integer is too large for a float.
        shown = "<a very large integer>"
    raise ValueError(f"{name}({shown}): seconds must be a finite number, or the value of a Retry-After header")


def parse_retry_after(text: str) -> float:
    """Return the seconds that a number or an HTTP date asks to wait, which may be negative. Raises ValueError."""
    try:
        return max(map(float, text.split(",")))  # HTTP clients join repeated headers, as when a proxy adds its own.
    except ValueError:
        moment = parsedate_to_datetime(text)
    # The date comes from another system, so it is compared with the real time, even in a test with virtual time.
    return (moment.replace(tzinfo=moment.tzinfo or datetime.UTC) - datetime.datetime.now(datetime.UTC)).total_seconds()
