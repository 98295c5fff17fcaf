"""Checks a simulated run's attempt counters, delays, dependencies and deduplication against what its clients recorded.

These are the ``count``, ``early``, ``skipped``, ``duplicate`` and ``unique`` rules of ``history.py``.
``history_records.py`` defines the records and their fields.
"""

from collections import defaultdict
from collections.abc import Iterator
from math import inf

from tq import limits
from tq.limits import FENCE_ORDINALS
from tq.model.task_spec import ON_SUCCESS
from tq.sim.checkers.history_records import ACCEPTED, NO_PROGRESS, Change, Grant, History, Report, Submit
from tq.sim.checkers.tasks import FINISHED, TaskHistory, Violation

COUNTED_OUTCOMES = ("completed", "failed", "timed_out", "deadline", "cleanup_failed")
HISTORY_OUTCOMES: dict[str, tuple[str | None, ...]] = {
    "complete": ("completed",),
    "fail": ("failed", "cancelled", "cleanup_failed"),  # "cancelled" if a cancellation was pending
    "release": ("released", "cancelled"),
    "unstarted": ("released", "cancelled"),
    "snooze": ("snoozed", "cancelled", "failed", "cleanup_failed"),
    "cancelled": ("cancelled", "cleaned_up"),
    "wait": (None, "cancelled", "failed", "cleanup_failed"),
}
"""For each reported outcome, the outcomes that the task's attempt history may show. None means no row."""
NS_PER_MS = 1_000_000
CLOCK_SLACK_MS = 20  # Allowed skew between the writers' clock and log time


def check_counts(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Check attempt counts, delays, dependencies and deduplication."""
    for task_id, task in tasks.items():
        yield from _check_attempt_counts(task_id, task)
        yield from _check_delay(task_id, task)
        yield from _check_dependencies(task_id, task, tasks)
        yield from _check_duplicates(task_id, task)
    yield from _check_idempotency_keys(history)
    yield from _check_unique_keys(history, tasks)


# ---- attempts and crashes --------------------------------------------------------------------------


def _check_attempt_counts(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check a task's attempt history against the outcomes that workers reported, and its counters against that history.

    The attempt number and the crash count both restart when an attempt stores a step that is marked as progress, so
    only the outcomes from that attempt onwards are counted.
    """
    # ``final`` is the task as it was read from the broker at the end of the run.
    final = task.final
    if final is None:
        return
    # The counters cannot be recomputed if the broker dropped old attempts from its history, or after a manual retry.
    is_history_incomplete = len(final.outcomes) != len(final.fences) or final.dropped
    if is_history_incomplete or task.may_have_had("retry"):
        return
    outcome_by_fence = dict(zip(final.fences, final.outcomes, strict=True))
    for report in task.reports:
        if report.answer == "applied" and report.fence:
            yield from _check_history_row(id, report, outcome_by_fence)
    # An attempt that suspended without making progress counts as failed, but has no row in the attempt history.
    no_progress = {report.fence: "failed" for report in task.reports if report.body == NO_PROGRESS}
    progress_steps = [step for step in task.step_writes if step.further]
    reset_fences = sorted({step.fence for step in progress_steps if step.is_acknowledged})
    unconfirmed_fences = {step.fence for step in progress_steps if step.answer is None}
    if unconfirmed_fences.difference(reset_fences):
        return  # A step that got no response may or may not have reset the counters.
    outcomes = {**no_progress, **outcome_by_fence}
    # A grant does not show whether it begins an unwinding, so the counts must fit one of the possibilities.
    unwinding_fences = [inf, *(sorted(task.fences(), reverse=True) if final.has_unwound else ())]
    attempts = (list(_check_counters(id, task, outcomes, reset_fences, fence)) for fence in unwinding_fences)
    if (violations := next(attempts)) and all(attempts):
        yield from violations


def _check_counters(
    id: str, task: TaskHistory, outcomes: dict[int, str], reset_fences: list[int], unwinding_fence: float
) -> Iterator[Violation]:
    """Check the counters of a task that has counted separately from ``unwinding_fence`` on, until it had unwound."""
    final = task.final
    assert final is not None
    # A pause also resets the crash count. Repeated pauses have no rows, so the count then has only an upper bound.
    has_paused = "paused" in final.outcomes

    def list_counted(until: float, *, is_unwinding: bool) -> list[str]:
        resets = [*[fence for fence in reset_fences if fence < until], unwinding_fence if is_unwinding else 0]
        return [outcome for fence, outcome in outcomes.items() if max(resets) <= fence < until]

    for grant in task.grants:
        earlier = list_counted(grant.fence, is_unwinding=grant.fence >= unwinding_fence)
        yield from _check_grant_counts(id, grant, earlier, has_paused=has_paused)
    if final.has_unwound and final.state not in FINISHED:
        return
    crashes = list_counted(unwinding_fence, is_unwinding=False).count("crashed")
    if final.crashes > crashes or (final.crashes < crashes and not has_paused):
        yield Violation("count", id, f"the final crash count is {final.crashes}, but the attempt history has {crashes}")


def _check_history_row(id: str, report: Report, rows: dict[int, str]) -> Iterator[Violation]:
    """Check that the attempt history shows an outcome that a worker reported and the broker applied.

    ``rows`` maps each attempt's fencing token to its stored outcome.
    """
    stored_outcome = rows.get(report.fence)
    # A reported outcome can be stored in several ways. For example, a failure is stored as "cancelled" if a
    # cancellation was pending.
    if stored_outcome not in HISTORY_OUTCOMES.get(report.outcome, ()):
        yield Violation(
            "count",
            id,
            f"outcome {report.outcome} with fence {report.fence} was applied, "
            f"but the attempt history shows {stored_outcome}",
        )


def _check_grant_counts(id: str, grant: Grant, earlier: list[str], *, has_paused: bool) -> Iterator[Violation]:
    """Check the attempt number and crash count that a worker received with a task against the ``earlier`` outcomes."""
    # Only some outcomes use up an attempt. A crash, a release or a snooze does not.
    attempt = 1 + sum(outcome in COUNTED_OUTCOMES for outcome in earlier)
    if grant.attempt != attempt:
        yield Violation(
            "count", id, f"the grant with fence {grant.fence} has attempt number {grant.attempt}, expected {attempt}"
        )
    crashes = sum(outcome == "crashed" for outcome in earlier)
    if grant.crashes > crashes or (grant.crashes < crashes and not has_paused):
        yield Violation(
            "count", id, f"the grant with fence {grant.fence} has crash count {grant.crashes}, expected {crashes}"
        )


def _check_dependencies(id: str, task: TaskHistory, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Check that a task ran only if its dependencies succeeded, and was skipped only if one did not.

    A completed task never changes state, so the parents' final states are sufficient to decide this.
    """
    # ``submit.after`` lists each parent task with the outcome that it must have. A task with grants has run.
    dependencies = [edge for submit in task.submits if submit.answer == "created" for edge in submit.after]
    parent_finals = {
        parent: final
        for parent, _condition in dependencies
        if parent in tasks and (final := tasks[parent].final) is not None
    }
    for parent, condition in dependencies:
        if (
            condition == ON_SUCCESS
            and task.grants
            and parent in parent_finals
            and parent_finals[parent].state != "completed"
        ):
            yield Violation(
                "early",
                id,
                f"the task was granted, but its required dependency {parent} is {parent_finals[parent].state}",
            )
    if (
        dependencies
        and not task.may_have_had("cancel")  # A cancelled group does not complete, even if all its members do.
        and task.final is not None
        and task.final.state == "skipped"
        and all(
            condition == ON_SUCCESS and parent in parent_finals and parent_finals[parent].state == "completed"
            for parent, condition in dependencies
        )
    ):
        yield Violation("skipped", id, "the task was skipped although all its dependencies completed")


def _check_delay(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check that a task that was submitted or updated with a delay was not leased to a worker before it was due."""
    if not task.submits or task.may_have_had("retry"):
        return
    request: Submit | Change
    match [change for change in task.changes if change.verb == "update" and change.error is None]:
        case []:
            request, grants = min(task.submits, key=lambda submit: submit.start), task.grants
        case [Change(index=int(index)) as update]:
            request, grants = update, [grant for grant in task.grants if grant.fence // limits.FENCE_ORDINALS > index]
        case _:  # It is unknown which update applies.
            return
    due = request.start + (request.delay_ms - CLOCK_SLACK_MS) * NS_PER_MS
    for grant in grants:
        if request.delay_ms and grant.end < due:
            yield Violation("early", id, f"the task was granted {(due - grant.end) // NS_PER_MS} ms before it was due")


# ---- identity --------------------------------------------------------------------------------------


def _check_duplicates(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check that a task ID is created only once, and that later submissions of the ID get the right response.

    A later submission must be reported as a duplicate if its content is the same, and as a conflict if it differs.
    """
    created = [submit for submit in task.submits if submit.answer == "created"]
    if len(created) > 1:
        yield Violation("duplicate", id, f"the task was created twice, by {created[0].by} and {created[1].by}")
    if not created:
        return
    first = created[0]
    for submit in task.submits:
        # A submission that was sent before the first response arrived may itself have been the first.
        if submit.answer is None or first.end is None or submit.start < first.end:
            continue
        if submit.content == first.content and submit.policy != first.policy:
            continue
        expected = "duplicate" if submit.content == first.content else "conflict"
        if submit.answer not in (expected, "not_done"):  # "not_done": another task in the request was rejected.
            yield Violation("duplicate", id, f"a resubmission returned {submit.answer}, expected {expected}")


def _check_idempotency_keys(history: History) -> Iterator[Violation]:
    """Check that each idempotency key refers to one task, and that reusing a key gets the right response.

    After the first submission with a key has been accepted, a later one must be reported as a duplicate if its content
    is the same, and as a conflict if it differs.
    """
    by_key: defaultdict[str, list[Submit]] = defaultdict(list)
    for submit in history.submits:
        if submit.key is not None and submit.answer is not None:
            by_key[submit.key].append(submit)
    for key, submits in by_key.items():
        accepted = [submit for submit in submits if submit.answer in ACCEPTED]
        # For a duplicate, ``holder`` is the ID of the existing task that the broker returned.
        task_ids = {submit.holder or submit.id for submit in accepted}
        if len(task_ids) > 1:
            yield Violation("duplicate", "", f"idempotency key {key!r} refers to several tasks: {sorted(task_ids)}")
        if not accepted:
            continue
        first = min(accepted, key=lambda submit: submit.end or 0)
        for submit in submits:
            # A submission that was sent before the first response arrived may itself have created the task.
            if submit.start < (first.end or 0):
                continue
            expected = "duplicate" if submit.content == first.content else "conflict"
            if submit.answer not in (expected, "not_done"):
                yield Violation(
                    "duplicate",
                    submit.id,
                    f"reusing idempotency key {key!r} returned {submit.answer}, expected {expected}",
                )


def _check_unique_keys(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Check that no task is created while another task with the same unique key is known to be unfinished."""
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
                    message = f"the task was created at index {later.index} while {earlier.id} held unique key {key!r}"
                    yield Violation("unique", later.id, message)


def _is_unfinished_at(task: TaskHistory, index: int | None) -> bool:
    """Return whether a task that was accepted before log entry ``index`` was certainly still unfinished at that entry.

    A finished task is not leased to a worker, so a lease after ``index`` shows that the task was unfinished. Dividing a
    lease's fencing token by ``FENCE_ORDINALS`` gives the index of the log entry that created the lease.
    """
    # A manual retry of the task, or of one of its dependencies (``submit.after``), can revive a finished task. A later
    # lease would then prove nothing.
    if index is None or task.may_have_had("retry") or any(submit.after for submit in task.submits):
        return False
    if task.final is not None and task.final.has_unwound:  # Its later leases were only for its cleanup.
        return False
    return any(fence // FENCE_ORDINALS > index for fence in task.fences())
