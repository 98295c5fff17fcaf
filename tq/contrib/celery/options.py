"""Translates Celery's task and submission options for ``tq.contrib.celery``."""

import datetime
from collections.abc import Callable, Mapping
from typing import Any, Final

from tq.client.specs import Retry
from tq.contrib.celery.emulation import suggest_alternative
from tq.contrib.celery_priorities import PRIORITY_BASE
from tq.errors import Unsupported

RETRIES_DEFAULT: Final = 3
RETRY_DELAY_DEFAULT: Final = 180.0
BACKOFF_MAX_DEFAULT: Final = 600.0
JITTER_FRACTION: Final = 0.5

_FIXED_OPTIONS: Final = {
    "acks_late": True,
    "acks_on_failure_or_timeout": True,
    "reject_on_worker_lost": True,
    "track_started": True,
    "serializer": "json",
    "store_errors_even_if_ignored": True,
}
"""Celery options whose value is fixed in tq. The same value is accepted, and any other is rejected."""


def translate_task_options(options: Mapping[str, Any], priority_step: int) -> dict[str, Any]:
    """Translate Celery's task decorator options to tq's. Raises ``Unsupported`` for an option that tq lacks."""
    remaining = dict(options)
    # The caller handles these options, except ``retry_kwargs``, which is read from ``options`` below.
    for handled in ("name", "bind", "autoretry_for", "dont_autoretry_for", "retry_kwargs"):
        remaining.pop(handled, None)
    settings = _pop_shared_options(remaining, priority_step)
    settings["retry"] = _pop_retry_policy(remaining, options.get("retry_kwargs") or {})
    settings["queue"] = remaining.pop("queue")
    expires = remaining.pop("expires", None)
    if expires is not None:
        settings["expires_in"] = _validate_expires(expires)
    _reject_unsupported(remaining)
    return settings


def translate_submit_options(options: Mapping[str, Any], priority_step: int) -> dict[str, Any]:
    """Translate options of ``apply_async`` to those of tq. Raises Unsupported for an option that tq lacks.

    ``priority_step`` is the difference in tq's priority between two consecutive Celery priorities.
    """
    remaining = {name: value for name, value in options.items() if value is not None}
    settings = _pop_shared_options(remaining, priority_step)
    for celery_name, tq_name in (
        ("countdown", "delay"),
        ("eta", "not_before"),
        ("task_id", "id"),
        ("queue", "queue"),
        ("headers", "headers"),
    ):
        if celery_name in remaining:
            settings[tq_name] = remaining.pop(celery_name)
    if "expires" in remaining:
        settings["expires_in"] = _validate_expires(remaining.pop("expires"))
    _reject_unsupported(remaining)
    return settings


def _pop_shared_options(remaining: dict[str, Any], priority_step: int) -> dict[str, Any]:
    """Remove the options that both task definitions and submissions accept from ``remaining``, and translate them."""
    settings: dict[str, Any] = {}
    limits_s = [remaining.pop(name) for name in ("time_limit", "soft_time_limit") if remaining.get(name) is not None]
    if limits_s:
        settings["timeout"] = float(min(limits_s))
    if "priority" in remaining:
        settings["priority"] = _translate_priority(remaining.pop("priority"), priority_step)
    if remaining.pop("ignore_result", False):
        settings["result_ttl"] = 0
    # tq always behaves as if these options had one value. Any other value is left in ``remaining`` and rejected later.
    for name, value in _FIXED_OPTIONS.items():
        if name in remaining and remaining[name] == value:
            del remaining[name]
    return settings


def _translate_priority(priority: Any, step: int) -> Any:
    """Translate a Celery priority (0 to 9) to tq's scale. Any other value is taken to be a tq priority already.

    ``step`` is the difference on tq's scale between two consecutive Celery priorities. It is negative if 0 runs first.
    """
    return PRIORITY_BASE + step * priority if isinstance(priority, int) and 0 <= priority <= 9 else priority


def _pop_retry_policy(remaining: dict[str, Any], retry_kwargs: Mapping[str, Any]) -> Retry:
    """Remove Celery's retry options from ``remaining``, and return the equivalent tq policy.

    Values in ``retry_kwargs`` take precedence. With ``retry_backoff`` the delay doubles after each attempt, and without
    it the delay is constant. Celery counts retries and tq counts attempts, so the limit is one higher in tq.
    """
    retries = retry_kwargs.get("max_retries", remaining.pop("max_retries", RETRIES_DEFAULT))
    # Any option that stayed in ``remaining`` would be rejected as unsupported.
    remaining.pop("max_retries", None)
    if retries is None:
        raise Unsupported("max_retries=None (unlimited retries) is not supported. Use a number such as 1000")
    delay_s = float(retry_kwargs.get("countdown", remaining.pop("default_retry_delay", RETRY_DELAY_DEFAULT)))
    remaining.pop("default_retry_delay", None)
    backoff, cap_s = (
        remaining.pop("retry_backoff", False),
        float(remaining.pop("retry_backoff_max", BACKOFF_MAX_DEFAULT)),
    )
    jitter = JITTER_FRACTION if remaining.pop("retry_jitter", True) and backoff else 0.0
    if backoff:
        return Retry(int(retries) + 1, backoff_base=float(backoff), factor=2, cap=cap_s, jitter=jitter)
    return Retry(int(retries) + 1, backoff_base=delay_s, factor=1, cap=max(delay_s, 1.0), jitter=jitter)


def build_give_up_check(options: Mapping[str, Any]) -> Callable[[BaseException], Any]:
    """Return a function that gives the reason why an error is not retried, or an empty string if it is.

    As in Celery, only the errors in ``autoretry_for`` are retried.
    """
    retried = tuple(options.get("autoretry_for") or ())
    excluded = tuple(options.get("dont_autoretry_for") or ())

    def get_reason(error: BaseException) -> str:
        if isinstance(error, excluded):
            return f"{type(error).__name__} is in dont_autoretry_for"
        return "" if isinstance(error, retried) else f"{type(error).__name__} is not in autoretry_for"

    return get_reason


def _reject_unsupported(remaining: Mapping[str, Any]) -> None:
    """Raise Unsupported for the first option that was not translated, if any."""
    for name, value in remaining.items():
        if name in _FIXED_OPTIONS:
            raise Unsupported(
                f"{name}={value!r} is not supported: tq always uses {name}={_FIXED_OPTIONS[name]!r}. Remove the option"
            )
        raise Unsupported(
            f"tq.contrib.celery does not support the option {name}={value!r}. {suggest_alternative(name)}"
        )


def _validate_expires(expires: float | datetime.datetime) -> float:
    if isinstance(expires, datetime.datetime):
        raise Unsupported(f"expires={expires!r} is not supported. Pass a number of seconds from now, not a datetime")
    return float(expires)


def compute_countdown(eta: datetime.datetime) -> float:
    """Return the seconds from now until ``eta``, or 0 if it has passed. Raise Unsupported if it has no time zone."""
    if eta.tzinfo is None:
        raise Unsupported(f"eta={eta!r} has no time zone. Pass a timezone-aware datetime, or use countdown=")
    return max(0.0, (eta - datetime.datetime.now(eta.tzinfo)).total_seconds())
