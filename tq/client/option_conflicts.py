"""Detects task options that are valid individually but conflict with each other."""

from tq.client.specs import Debounce, Retry, TaskSpec
from tq.client.validation import absolute_ms
from tq.errors import InvalidRequest


def reject_never_due(spec: TaskSpec, now_ms: int | None) -> None:
    """Raise ``InvalidRequest`` if a time limit ends before the task may start, as in ``find_blocking_option``."""
    try:
        conflict = find_blocking_option(spec, now_ms)
    except TypeError:  # An option is not a number. Encoding the task reports that with the option's name.
        return
    if conflict is not None:
        option, explanation = conflict
        raise InvalidRequest(
            f"cannot submit task {spec.type}: `{option}` {explanation}. This limit includes the time until the task "
            "is due",
            detail={"field": option},
        )


def find_blocking_option(spec: TaskSpec, now_ms: int | None = None) -> tuple[str, str] | None:
    """Return ``(option, explanation)`` if a time limit ends before the task may start, otherwise None.

    ``not_before`` is checked only with ``now_ms``, the time of the submission.
    """
    waits = [("delay", spec.delay)]
    if isinstance(spec.unique, Debounce):
        at_most = spec.unique.at_most
        waits.append(("debounce", spec.unique.seconds if at_most is None else min(spec.unique.seconds, at_most)))
    # With dependencies, the expiry starts at a time that is not known yet.
    if now_ms is not None and spec.not_before is not None and not spec.depends_on:
        waits.append(("`not_before` delay", (absolute_ms("not_before", spec.not_before) - now_ms) / 1000))
    for wait_name, seconds in waits:
        for limit_name in ("deadline", "expires_in"):
            limit = getattr(spec, limit_name)
            if seconds and limit is not None and limit <= seconds:
                return (
                    limit_name,
                    f"must be longer than the {wait_name} of {seconds:.10g} s, or the task can never start",
                )
    return None


def find_ineffective_option(spec: TaskSpec) -> tuple[str, str] | None:
    """Return ``(option, explanation)`` if another option overrides that one, otherwise None."""
    if spec.timeout is not None and spec.deadline is not None and spec.timeout > spec.deadline:
        return "timeout", f"has no effect because it is longer than the deadline of {spec.deadline:g} s"
    if isinstance(spec.retry, Retry) and spec.retry.backoff_base > spec.retry.cap:
        return "retry.backoff_base", f"is longer than `retry.cap`, so every backoff is {spec.retry.cap:g} s"
    debounce = spec.unique if isinstance(spec.unique, Debounce) else None
    if debounce is not None and debounce.at_most is not None and debounce.at_most < debounce.seconds:
        return "debounce.seconds", f"is longer than `at_most`, so a task waits at most {debounce.at_most:g} s"
    return None
