"""Options that are right one by one, and make no sense together."""

from __future__ import annotations

import warnings

from tq.client.specs import Debounce, Retry, TaskSpec


def warn_about_conflicts(spec: TaskSpec, stacklevel: int) -> None:
    odd = find_blocking_option(spec) or find_ineffective_option(spec)
    if odd is not None:
        warnings.warn(f"task {spec.type}: `{odd[0]}` {odd[1]}", RuntimeWarning, stacklevel=stacklevel)


def find_blocking_option(spec: TaskSpec) -> tuple[str, str] | None:
    """The option because of which such a task can never start, and why."""
    waits = [("delay", spec.delay)]
    if isinstance(spec.unique, Debounce):
        at_most = spec.unique.at_most
        waits.append(("debounce", spec.unique.seconds if at_most is None else min(spec.unique.seconds, at_most)))
    for wait, seconds in waits:
        for end in ("deadline", "expires_in"):
            until = getattr(spec, end)
            if seconds and until is not None and until <= seconds:
                return end, f"must be longer than the {wait} of {seconds:g} s, or the task can never start"
    return None


def find_ineffective_option(spec: TaskSpec) -> tuple[str, str] | None:
    """An option that another one leaves no room for, and why."""
    if spec.timeout is not None and spec.deadline is not None and spec.timeout > spec.deadline:
        return "timeout", f"has no effect because it is longer than the deadline of {spec.deadline:g} s"
    if isinstance(spec.retry, Retry) and spec.retry.backoff_base > spec.retry.cap:
        return "retry.backoff_base", f"is longer than `retry.cap`, so every backoff is {spec.retry.cap:g} s"
    debounce = spec.unique if isinstance(spec.unique, Debounce) else None
    if debounce is not None and debounce.at_most is not None and debounce.at_most < debounce.seconds:
        return "debounce.seconds", f"is longer than `at_most`, so a task waits at most {debounce.at_most:g} s"
    return None
