"""All that a history says of one task, and what a rule says of it."""

from __future__ import annotations

from collections import defaultdict

import attrs

from tq.sim.checkers.history_records import Change, FinalState, Grant, History, Read, Report, StepWrite, Submit

UNFINISHED = ("waiting", "scheduled", "pending", "running")
FINISHED = ("completed", "cancelled", "expired", "skipped", "dead")


@attrs.frozen
class Violation:
    rule: str
    id: str
    message: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.id}: {self.message}"


@attrs.define
class TaskHistory:
    """All that is known of one id."""

    submits: list[Submit] = attrs.field(factory=list)
    grants: list[Grant] = attrs.field(factory=list)
    reports: list[Report] = attrs.field(factory=list)
    reads: list[Read] = attrs.field(factory=list)
    changes: list[Change] = attrs.field(factory=list)
    step_writes: list[StepWrite] = attrs.field(factory=list)
    final: FinalState | None = None

    def fences(self) -> set[int]:
        known = {grant.fence for grant in self.grants}
        if self.final is not None:
            known.update(self.final.fences)
            if self.final.fence:
                known.add(self.final.fence)
        return known

    def may_have_had(self, verb: str) -> bool:
        """Somebody cancelled, retried or purged it, as far as is known: asked, and was not refused."""
        return any(change.verb == verb and change.error is None for change in self.changes)


def group_by_task(history: History) -> dict[str, TaskHistory]:
    tasks: defaultdict[str, TaskHistory] = defaultdict(TaskHistory)
    for submit in history.submits:
        tasks[submit.id].submits.append(submit)
    for grant in history.grants:
        tasks[grant.id].grants.append(grant)
    for report in history.reports:
        tasks[report.id].reports.append(report)
    for read in history.reads:
        tasks[read.id].reads.append(read)
    for change in history.changes:
        tasks[change.id].changes.append(change)
    for memory in history.step_writes:
        tasks[memory.id].step_writes.append(memory)
    for final in history.finals:
        tasks[final.id].final = final
    return tasks
