"""The table of documented differences from the plain run. Each row cites the heading that documents it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase


@dataclass(frozen=True)
class Repeats:
    """An effect may happen again, with the same idempotency key."""


@dataclass(frozen=True)
class StopsEarly:
    """The operation may end before it has made all of its observations and effects."""


@dataclass(frozen=True)
class Differs:
    """The observations with these labels may differ from the plain run."""

    labels: tuple[str, ...]


@dataclass(frozen=True)
class Rejected:
    """tq may reject the combination with an error that contains these words, which name both parts."""

    words: tuple[str, ...]


@dataclass(frozen=True)
class Pauses:
    """The task may pause, but must then continue."""


@dataclass(frozen=True)
class Excluded:
    """The documentation promises nothing that this test could check."""


@dataclass(frozen=True)
class Rule:
    """A difference that is allowed if each of the space-separated patterns in ``when`` matches a row of the case.

    A pattern is a list of globs that are separated by ``|``.
    """

    when: str
    allows: Repeats | StopsEarly | Differs | Rejected | Pauses | Excluded
    source: str

    def applies_to(self, rows: Iterable[str]) -> bool:
        return all(
            any(fnmatchcase(row, glob) for row in rows for glob in pattern.split("|")) for pattern in self.when.split()
        )


RULES = [
    Rule("crash",                                       Repeats(),      "guarantees.md#exactly-once-effects"),
    Rule("codec:failing-once",                          Repeats(),      "guarantees.md#exactly-once-effects"),
    Rule("codec:failing-once",                          Pauses(),       "worker-reference.md#checked-replay"),
    Rule("pause:*",                                     Pauses(),       "durable-execution.md#deploying-changes"),
    Rule("step* uncaught-timeout:*|retry:after-cancel", Repeats(), "durable-execution.md#the-replay-guarantee"),
    Rule("step:failing retry:*",                        Repeats(),      "worker-reference.md#step-errors"),
    Rule("step:failing plain-task",                     Differs(("error.cause",)), "worker-reference.md#step-errors"),
    Rule("patched pause:run-new",                       Differs(("patched",)), "durable-execution.md#versioning"),
    Rule("timeout:*",                                   StopsEarly(),   "worker-reference.md#order-of-outcomes"),
    Rule("cancel",                                      StopsEarly(),   "guarantees.md#cancellation"),
    Rule("outbox await:*",                              Rejected(("InvalidState", "wait", "outbox")), "outbox.md#durable-tasks"),
    Rule("outbox signal:send*",                         Rejected(("InvalidState", "signal", "outbox")), "outbox.md#durable-tasks"),
    Rule("step:compensated retry:*",                    Rejected(("InvalidState", "retr", "compensat")), "durable-execution.md#compensation-sagas"),
]  # fmt: skip


def find_allowances(rows: list[str], kind: type) -> list:
    return [rule.allows for rule in RULES if isinstance(rule.allows, kind) and rule.applies_to(rows)]
