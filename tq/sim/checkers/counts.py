"""The rules of what is counted and of what is held: ``count``, ``early``, ``skipped``, ``duplicate`` and ``unique``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from tq.limits import FENCE_ORDINALS
from tq.model.task_spec import ON_SUCCESS
from tq.sim.checkers.history_records import ACCEPTED, NO_PROGRESS, Grant, History, Report, Submit
from tq.sim.checkers.tasks import TaskHistory, Violation

COUNTED_OUTCOMES = ("completed", "failed", "timed_out", "deadline")
HISTORY_OUTCOMES: dict[str, tuple[str | None, ...]] = {
    "complete": ("completed",),
    "fail": ("failed", "cancelled"),  # the latter where a cancel waited for it
    "release": ("released", "cancelled"),
    "unstarted": ("released", "cancelled"),
    "snooze": ("snoozed", "cancelled", "failed"),
    "cancelled": ("cancelled",),
    "wait": (None, "cancelled", "failed"),
}
NS_PER_MS = 1_000_000
CLOCK_SLACK_MS = 20  # between the writers' clock and that of the log


def check_counts(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    for key, task in tasks.items():
        yield from _check_attempt_counts(key, task)
        yield from _check_delay(key, task)
        yield from _check_dependencies(key, task, tasks)
        yield from _check_duplicates(key, task)
    yield from _check_idempotency_keys(history)
    yield from _check_unique_keys(history, tasks)


# ---- attempts and crashes --------------------------------------------------------------------------


def _check_attempt_counts(id: str, task: TaskHistory) -> Iterator[Violation]:
    """The history has a row for each attempt, as it was reported; attempt and crashes are what the rows add up to, from
    the last attempt on that came further than those before it."""
    final = task.final
    if final is None or len(final.outcomes) != len(final.fences) or final.dropped or task.may_have_had("retry"):
        return
    rows = dict(zip(final.fences, final.outcomes, strict=True))
    for report in task.reports:
        if report.answer == "applied" and report.fence:
            yield from _check_history_row(id, report, rows)
    vain = {report.fence: "failed" for report in task.reports if report.body == NO_PROGRESS}  # a wait has no row
    further = [memory for memory in task.step_writes if memory.further]
    anew = sorted({memory.fence for memory in further if memory.is_acknowledged})
    if not {memory.fence for memory in further if memory.answer is None} <= set(anew):
        return  # it may be there
    for grant in task.grants:
        first = max([fence for fence in anew if fence < grant.fence], default=0)
        earlier = [outcome for fence, outcome in {**vain, **rows}.items() if first <= fence < grant.fence]
        yield from _check_grant_counts(id, grant, earlier)
    crashes = sum(outcome == "crashed" for fence, outcome in rows.items() if fence >= max(anew, default=0))
    if final.crashes != crashes:
        yield Violation("count", id, f"crashes {final.crashes} at the end, {crashes} in its history")


def _check_history_row(id: str, report: Report, rows: dict[int, str]) -> Iterator[Violation]:
    row = rows.get(report.fence)
    if row not in HISTORY_OUTCOMES.get(report.outcome, ()):
        yield Violation("count", id, f"{report.outcome} under {report.fence} was applied, its history says {row}")


def _check_grant_counts(id: str, grant: Grant, earlier: list[str]) -> Iterator[Violation]:
    attempt = 1 + sum(outcome in COUNTED_OUTCOMES for outcome in earlier)
    if grant.attempt != attempt:
        yield Violation("count", id, f"granted under {grant.fence} as attempt {grant.attempt}, it is number {attempt}")
    crashes = sum(outcome == "crashed" for outcome in earlier)
    if grant.crashes != crashes:
        yield Violation("count", id, f"granted under {grant.fence} after {grant.crashes} crashes, there were {crashes}")


def _check_dependencies(id: str, task: TaskHistory, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """A completed task stays so: what the end shows of parents was so before a child could be granted."""
    after = [edge for submit in task.submits if submit.answer == "created" for edge in submit.after]
    ends = {parent: final for parent, _on in after if parent in tasks and (final := tasks[parent].final) is not None}
    for parent, on in after:
        if on == ON_SUCCESS and task.grants and parent in ends and ends[parent].state != "completed":
            yield Violation("early", id, f"granted, and {parent}, whose success it needs, is {ends[parent].state}")
    if (
        after
        and not task.may_have_had("cancel")  # a group that was cancelled has not completed, whatever its members have
        and task.final is not None
        and task.final.state == "skipped"
        and all(on == ON_SUCCESS and parent in ends and ends[parent].state == "completed" for parent, on in after)
    ):
        yield Violation("skipped", id, "all that it depends on completed")


def _check_delay(id: str, task: TaskHistory) -> Iterator[Violation]:
    if not task.submits or task.may_have_had("retry"):
        return
    first = min(task.submits, key=lambda submit: submit.start)
    due = first.start + (first.delay_ms - CLOCK_SLACK_MS) * NS_PER_MS
    for grant in task.grants:
        if first.delay_ms and grant.end < due:
            yield Violation("early", id, f"granted {(due - grant.end) // NS_PER_MS} ms before its delay was over")


# ---- identity --------------------------------------------------------------------------------------


def _check_duplicates(id: str, task: TaskHistory) -> Iterator[Violation]:
    created = [submit for submit in task.submits if submit.answer == "created"]
    if len(created) > 1:
        yield Violation("duplicate", id, f"created twice, for {created[0].by} and {created[1].by}")
    if not created:
        return
    first = created[0]
    for submit in task.submits:
        if submit.answer is None or first.end is None or submit.start < first.end:
            continue
        expected = "duplicate" if submit.content == first.content else "conflict"
        if submit.answer not in (expected, "not_done"):  # another task of its request was refused
            yield Violation("duplicate", id, f"sent again it was {submit.answer}, not {expected}")


def _check_idempotency_keys(history: History) -> Iterator[Violation]:
    """An idempotency key names one task, and no other content."""
    by_key: defaultdict[str, list[Submit]] = defaultdict(list)
    for submit in history.submits:
        if submit.key is not None and submit.answer is not None:
            by_key[submit.key].append(submit)
    for key, submits in by_key.items():
        accepted = [submit for submit in submits if submit.answer in ACCEPTED]
        named = {submit.holder or submit.id for submit in accepted}
        if len(named) > 1:
            yield Violation("duplicate", "", f"the idempotency key {key!r} names {sorted(named)}")
        if not accepted:
            continue
        first = min(accepted, key=lambda submit: submit.end or 0)
        for submit in submits:
            if submit.start < (first.end or 0):
                continue
            expected = "duplicate" if submit.content == first.content else "conflict"
            if submit.answer not in (expected, "not_done"):
                yield Violation(
                    "duplicate", submit.id, f"under the used key {key!r} it was {submit.answer}, not {expected}"
                )


def _check_unique_keys(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Of the tasks of one unique key no second is created while the first is known to live."""
    by_key: defaultdict[str, list[Submit]] = defaultdict(list)
    for submit in history.submits:
        if submit.unique is not None and submit.answer == "created":
            by_key[submit.unique].append(submit)
    for key, submits in by_key.items():
        submits.sort(key=lambda submit: submit.start)
        for number, later in enumerate(submits):
            for earlier in submits[:number]:
                if (
                    earlier.end is not None
                    and earlier.end < later.start
                    and _is_unfinished_at(tasks[earlier.id], later.index)
                ):
                    message = f"created at {later.index}, while {earlier.id} had the unique key {key!r}"
                    yield Violation("unique", later.id, message)


def _is_unfinished_at(task: TaskHistory, index: int | None) -> bool:
    """Accepted before, and granted behind ``index`` without a retry, its own or that of a
    task it depends on: so it lived there."""
    if index is None or task.may_have_had("retry") or any(submit.after for submit in task.submits):
        return False
    return any(fence // FENCE_ORDINALS > index for fence in task.fences())
