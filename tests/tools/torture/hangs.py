"""Finds calls that exceeded their timeout, using the timestamp of the writer's next record."""

import json
from collections.abc import Iterable

from tq.sim.checkers.history import Violation

CALL_SECONDS_MAX = 30.0
"""The client's default timeout."""
SLACK_SECONDS = 8.0
"""Allowance for the longest injected pause, two consecutive calls without a record, and a busy machine."""


def find(name: str, lines: Iterable[str]) -> tuple[list[Violation], float]:
    """Return the violations in a sequential writer's history, and its longest call in seconds."""
    called: tuple[str, int] | None = None
    longest = 0.0
    breaches = []
    for line in lines:
        try:
            record = json.loads(line)
        except ValueError:
            break  # The line is incomplete because its writer was killed.
        if "t" not in record:
            continue
        if called is not None:
            verb, begun = called
            seconds = (record["t"] - begun) / 1e9
            longest = max(longest, seconds)
            if seconds > CALL_SECONDS_MAX + SLACK_SECONDS:
                breaches.append(Violation("hung", name, f"{verb} took {seconds:.1f} s"))
        called = (record["call"], record["t"]) if "call" in record else None
    return breaches, longest
