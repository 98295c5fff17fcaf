"""The records of a history grouped by task, and the violation type that the history rules return."""

from collections import defaultdict

import attrs

from tq.sim.checkers.history_records import Change, FinalState, Grant, History, Read, Report, StepWrite, Submit

UNFINISHED = ("waiting", "scheduled", "pending", "running")
FINISHED = ("completed", "cancelled", "expired", "skipped", "dead")


@attrs.frozen
class Violation:
    """A violation of the rule named ``rule``. ``id`` identifies the task or client concerned, and may be empty."""

    rule: str
    id: str
    message: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.id}: {self.message}"


@attrs.define
class TaskHistory:
    """All records for one task ID."""

    submits: list[Submit] = attrs.field(factory=list)
    grants: list[Grant] = attrs.field(factory=list)
    reports: list[Report] = attrs.field(factory=list)
    reads: list[Read] = attrs.field(factory=list)
    changes: list[Change] = attrs.field(factory=list)
    step_writes: list[StepWrite] = attrs.field(factory=list)
    final: FinalState | None = None

    def fences(self) -> set[int]:
        """Return all fencing tokens that the task is known to have had."""
        fences = {grant.fence for grant in self.grants}
        if self.final is not None:
            # The task's state at the end of the run has the tokens of its attempt history, and its latest token or 0.
            fences.update(self.final.fences)
            if self.final.fence:
                fences.add(self.final.fence)
        return fences

    def may_have_had(self, operation: str) -> bool:
        """Return whether a "cancel", "retry" or "purge" may have taken effect: it was requested and not rejected."""
        return any(change.verb == operation and change.error is None for change in self.changes)


def group_by_task(history: History) -> dict[str, TaskHistory]:
    """Return the recorded requests, leases and final state of each task, by task ID."""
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
    for write in history.step_writes:
        tasks[write.id].step_writes.append(write)
    for final in history.finals:
        tasks[final.id].final = final
    return tasks
