"""The table of documented differences from the plain run. Each row cites the heading that documents it."""

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase


@dataclass(frozen=True)
class Repeats:
    """An effect may happen again, with the same idempotency key."""


@dataclass(frozen=True)
class RepeatsWithNewKey:
    """An effect that happens again may have another idempotency key."""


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
class Shared:
    """All generations of the task share one effect."""


@dataclass(frozen=True)
class Excluded:
    """The documentation promises nothing that this test could check."""


@dataclass(frozen=True)
class Rule:
    """A difference that is allowed if each of the space-separated patterns in ``when`` matches a row of the case.

    A pattern is a list of globs that are separated by ``|``.
    """

    when: str
    allows: Repeats | RepeatsWithNewKey | StopsEarly | Differs | Rejected | Pauses | Shared | Excluded
    source: str

    def applies_to(self, rows: Iterable[str]) -> bool:
        return all(
            any(fnmatchcase(row, glob) for row in rows for glob in pattern.split("|")) for pattern in self.when.split()
        )


DEDUPLICATED = "key:id|key:idempotency|key:unique*"
AUTOMATIC_ID = (
    "step*|await:*|submit:*|group:*|first:child|signal:send*|key:limits|key:function|key:unique*|key:debounce"
)
OUTBOX_HANDLE = ("handle.outcome", "same task", "distinct tasks")
CANCELS_STEP = "timeout:move-on-after|timeout:fail-after|timeout:asyncio|timeout:wait-for|timeout:cancel*"
WAIT_RESULT = ("result", "raised", "returned")

RULES = [
    Rule("crash*|codec:failing-once", Repeats(), "start/guarantees.md#exactly-once-effects"),
    Rule("step* uncaught-timeout:*|retry:after-cancel", Repeats(), "durable/steps.md#the-replay-guarantee"),
    Rule("step:failing retry:*", Repeats(), "reference/durable.md#step-errors"),
    Rule(f"step* {CANCELS_STEP} retry:*", Repeats(), "reference/durable.md#step-errors"),
    Rule(f"{AUTOMATIC_ID} crash* deploy:new-defaults", RepeatsWithNewKey(), "reference/durable.md#edge-cases-of-steps"),
    Rule("timeout:*", StopsEarly(), "reference/durable.md#order-of-outcomes"),
    Rule("cancel", StopsEarly(), "reference/lifecycle.md#cancellation"),
    Rule("*stream* child-process|embedded:*", StopsEarly(), "reference/tasks.md#rules-for-partial-results"),
    Rule("await:shared-promise", Shared(), "durable/waits.md#promises-and-approvals"),
    Rule("pause:*", Pauses(), "durable/deploying.md#deploying-changes-to-durable-tasks"),
    Rule("pause-on:*", Pauses(), "reference/declarations.md#rules-for-pause_on"),
    Rule("codec:failing-once", Pauses(), "reference/waits.md#undecodable-values"),
    Rule("key:id crash*", Differs(("handle.outcome",)), "reference/tasks.md#handles-and-errors"),
    Rule(
        f"{DEDUPLICATED} crash* deploy:new-defaults",
        Differs(("handle.outcome",)),
        "reference/durable.md#edge-cases-of-steps",
    ),
    Rule(
        "key:unique-period crash* 40-days:*",
        Differs(("handle.outcome", "same task")),
        "reference/lifecycle.md#unique-keys",
    ),
    Rule("value:recorded plain-task", Differs(("value unchanged",)), "reference/tasks.md#rules-for-stored-values"),
    Rule(
        "value:recorded unchecked-history", Differs(("value unchanged",)), "reference/tasks.md#rules-for-stored-values"
    ),
    Rule("now plain-task", Differs(("now",)), "durable/waits.md#the-current-time"),
    Rule("now unchecked-history", Differs(("now",)), "durable/waits.md#the-current-time"),
    Rule("patched pause:run-new", Differs(("patched",)), "durable/deploying.md#versioning"),
    Rule("now|patched branches:threads", Excluded(), "reference/declarations.md#changing-a-durable-task"),
    Rule(f"outbox {DEDUPLICATED}", Differs(OUTBOX_HANDLE), "integrations/outbox.md#delivery"),
    Rule("outbox key:idempotency", Differs(WAIT_RESULT), "integrations/outbox.md#delivery"),
    Rule(
        "outbox pause:use-recorded key:id|key:idempotency",
        Rejected(("CONFLICT", "arguments")),
        "integrations/outbox.md#rejected-tasks",
    ),
    Rule(
        "outbox deploy:new-defaults key:id|key:idempotency",
        Rejected(("CONFLICT", "arguments")),
        "integrations/outbox.md#durable-tasks",
    ),
    Rule(
        "signal:send crash* deploy:new-defaults",
        Rejected(("signal", "completed")),
        "reference/durable.md#edge-cases-of-steps",
    ),
    Rule("outbox await:*", Rejected(("wait", "outbox")), "integrations/outbox.md#durable-tasks"),
    Rule("outbox signal:send*", Rejected(("signal", "outbox")), "integrations/outbox.md#durable-tasks"),
    Rule("value:* second-app", Rejected(("value", "another app")), "reference/tasks.md#rules-for-stored-values"),
    Rule("step:compensated retry:*", Rejected(("retr", "compensat")), "durable/long-running.md#compensation-sagas"),
    Rule(
        "timeout:*-now pause:use-recorded|pause:run-new", Excluded(), "reference/declarations.md#rules-for-paused-tasks"
    ),
    Rule("timeout:durable-sleep pause:use-recorded", Excluded(), "reference/declarations.md#rules-for-paused-tasks"),
]


def find_allowances(rows: list[str], kind: type) -> list:
    return [rule.allows for rule in RULES if isinstance(rule.allows, kind) and rule.applies_to(rows)]
