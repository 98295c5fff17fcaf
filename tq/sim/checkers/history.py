"""Checks the requests and responses that clients and workers recorded (a history) against tq's guarantees.

``history_records.py`` defines the records. A *grant* is a lease on a task, and a *fence* is its fencing token.

The checker does not use the broker's internals. It relies on two orderings only:

- **Real time**: a request that received its response before another request was sent happened first.
- **The log**: a fencing token identifies the log entry of its grant (``fence // FENCE_ORDINALS``), and a response's
  index is at or after the entry that the request produced.

Each rule is sound for overlapping requests, unknown outcomes, and grants that a killed worker never recorded. If an
order is uncertain, the rule makes no claim. Every violation is therefore a bug in the broker, the client or the worker.

Each violation has one of these rule names:

    lost        An accepted task exists at the end, and has finished if the run was drained.
    invented    Every task was submitted by a client, and a purged task does not reappear.
    outcome     The final state is one that a worker reported under the recorded fencing token. An applied outcome
                that finishes a task is the recorded one. A final state that was read does not change.
    fence       A fencing token belongs to one grant, later grants have higher tokens, and a handler runs at most
                once per token.
    stale       An outcome is not applied after a later attempt has been granted.
    order       Within one queue and task type, tasks are granted by priority and then in submission order.
    read        No response is older than ``min_index`` or than its client's earlier responses. Reads at the same
                index agree and reflect all earlier changes. A linearizable read is never stale.
    count       Each applied outcome is in the attempt history, and ``attempt`` and ``crashes`` match that history.
    early       No task is granted before its delay has passed and its required dependencies have completed.
    skipped     A task is not skipped if it only required successes and all its dependencies completed.
    duplicate   An ID or idempotency key is "created" once. A resubmission is a "duplicate" or a "conflict".
    unique      No task is created while another task with its unique key is unfinished.
    kept        A grant carries the latest checkpoint.
    remembered  A grant carries exactly the steps that earlier attempts stored.
    undone      The steps of a task that did not complete are compensated one at a time, in reverse order.
    answer      A promise has one result.
    taken       A task receives exactly the results of its inputs.
    paused      No task is granted from a paused queue.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterator

from tq.limits import FENCE_ORDINALS, SNOOZES_MAX
from tq.sim.checkers.checkpoints import check_checkpoints
from tq.sim.checkers.counts import check_counts
from tq.sim.checkers.history_records import FinalState, Grant, History, Report, Submit
from tq.sim.checkers.inputs import check_inputs
from tq.sim.checkers.paused_queues import check_paused
from tq.sim.checkers.reads import check_reads
from tq.sim.checkers.steps import check_steps
from tq.sim.checkers.tasks import FINISHED, UNFINISHED, TaskHistory, Violation, group_by_task
from tq.sim.checkers.undo import check_compensations
from tq.sim.checkers.waits import check_promises

__all__ = ["Violation", "check", "highest_fence"]


def check(history: History, *, drained: bool, fence_floor: int = 0) -> list[Violation]:
    """Return all violations in a history.

    Args:
        history: The recorded requests, responses and final task states.
        drained: Whether the run ended with all work done. If so, an unfinished task counts as lost.
        fence_floor: The highest fencing token in an earlier part of the run. All tokens in ``history`` must exceed it.
    """
    tasks = group_by_task(history)
    violations: list[Violation] = []
    for key, task in tasks.items():
        violations.extend(_check_lost_or_invented(key, task, drained))
        violations.extend(_check_outcome(key, task))
        violations.extend(_check_stale(key, task))
    violations.extend(_check_fences(history, tasks, fence_floor))
    violations.extend(_check_order(tasks))
    violations.extend(check_reads(history, tasks))
    violations.extend(check_counts(history, tasks))
    violations.extend(check_paused(history, tasks))
    violations.extend(check_checkpoints(history, tasks))
    violations.extend(check_steps(history, tasks))
    violations.extend(check_compensations(tasks))
    violations.extend(check_inputs(history, tasks))
    violations.extend(check_promises(tasks))
    return violations


def highest_fence(history: History) -> int:
    """Return the highest fencing token in a history, to use as ``fence_floor`` for the next part of a run."""
    seen = max((grant.fence for grant in history.grants), default=0)
    return max(seen, max((final.fence for final in history.finals), default=0))


# ---- lost and invented tasks ----


def _check_lost_or_invented(id: str, task: TaskHistory, drained: bool) -> Iterator[Violation]:
    """Check that no task was lost or invented. With ``drained``, an unfinished task counts as lost too."""
    accepted = [submit for submit in task.submits if submit.is_accepted]
    if not task.submits and (task.final is not None or task.grants):
        yield Violation("invented", id, "the task exists, but no client submitted it")
    elif all(submit.is_rejected for submit in task.submits) and (task.final is not None or task.grants):
        yield Violation("invented", id, "the task exists, but every submission was reported as rejected")
    # A purge request has a recorded state only if the broker confirmed it.
    purged = [change for change in task.changes if change.verb == "purge" and change.state is not None]
    if purged and task.final is not None:
        yield Violation(
            "invented",
            id,
            f"{purged[0].by} purged the task at index {purged[0].index}, but it is {task.final.state} at the end",
        )
    if task.final is None:
        if accepted and not task.may_have_had("purge"):
            yield Violation(
                "lost",
                id,
                f"the task was accepted from {accepted[0].by} at index {accepted[0].index}, but is missing at the end",
            )
        elif task.grants and not accepted and not task.may_have_had("purge"):
            yield Violation(
                "lost", id, f"the task was granted with fence {task.grants[0].fence}, but is missing at the end"
            )
    elif task.final.state not in UNFINISHED and task.final.state not in FINISHED:
        yield Violation("lost", id, f"the task has the unknown state {task.final.state!r}")
    elif drained and task.final.state not in FINISHED:
        yield Violation("lost", id, f"the task is still {task.final.state} after the drain")


# ---- outcomes ----


def _check_outcome(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check that a task's final state has a recorded cause, and agrees with every acknowledged completion."""
    final = task.final
    if final is None:
        return
    if final.state == "completed":
        yield from _check_completion(id, task, final)
    elif final.state == "cancelled" and final.reason != "replaced" and not task.may_have_had("cancel"):
        yield Violation("outcome", id, "the task is cancelled, but no client cancelled it")
    elif final.state == "expired" and not any(submit.expires for submit in task.submits):
        yield Violation("outcome", id, "the task is expired, but it has no expiry time")
    elif final.state == "skipped" and not any(submit.after for submit in task.submits):
        yield Violation("outcome", id, "the task is skipped, but it has no dependencies")
    elif final.state == "dead":
        yield from _check_dead_reason(id, task, final)
    # The broker acknowledges a completion with "applied", or with "already" if the worker has sent it before.
    for report in task.reports:
        if report.outcome != "complete" or report.answer not in ("applied", "already"):
            continue
        if final.state != "completed":
            yield Violation(
                "outcome",
                id,
                f"the completion with fence {report.fence} was acknowledged ({report.answer}), but the final state "
                f"is {final.state}",
            )
        elif final.fence != report.fence:
            yield Violation(
                "outcome",
                id,
                f"the completion with fence {report.fence} was acknowledged ({report.answer}), but the stored "
                f"fence is {final.fence}",
            )
        elif final.body != report.body:
            yield Violation(
                "outcome",
                id,
                f"result {report.body!r} was acknowledged ({report.answer}), but the stored result is {final.body!r}",
            )
    yield from _check_one_outcome_per_fence(id, task)


def _check_dead_reason(id: str, task: TaskHistory, final: FinalState) -> Iterator[Violation]:
    """Check that the history contains a cause for the reason that a task is dead.

    "poison" means too many crashes. Four reasons require a failed attempt: the task used all its attempts, its failure
    was permanent, another attempt would be futile, or a task that it awaited did not complete ("unmet").
    """
    if final.reason == "poison" and final.crashes == 0:
        yield Violation("outcome", id, "the task is dead with reason poison, but it never crashed")
    elif final.reason == "deadline" and not any(submit.deadline for submit in task.submits):
        yield Violation("outcome", id, "the task is dead with reason deadline, but it has no deadline")
    elif final.reason in ("attempts", "permanent", "futile", "unmet") and not _has_failed_attempt(task, final):
        yield Violation("outcome", id, f"the task is dead with reason {final.reason}, but no attempt failed")


def _has_failed_attempt(task: TaskHistory, final: FinalState) -> bool:
    """Return whether the records of a task show that one of its attempts may have failed.

    A worker reports a failure as "fail". The broker can also fail an attempt that delegates its result to another task
    ("follow") or waits for one ("wait"), if that task is not a valid target. Workers never report timeouts, so those
    are read from the attempt history in the task's final state. A snooze beyond the limit is a failure too.
    """
    if sum(report.outcome == "snooze" for report in task.reports) > SNOOZES_MAX:
        return True
    return "timed_out" in final.outcomes or any(report.outcome in ("fail", "follow", "wait") for report in task.reports)


def _check_completion(id: str, task: TaskHistory, final: FinalState) -> Iterator[Violation]:
    """Check that a worker reported the stored result under the stored fencing token, and was not rejected."""
    completes = [report for report in task.reports if report.outcome == "complete"]
    matching = [report for report in completes if report.fence == final.fence and report.body == final.body]
    if not matching:
        reported = [(report.fence, report.body) for report in completes][:3]
        yield Violation(
            "outcome",
            id,
            f"no worker reported the stored result {final.body!r} with fence {final.fence}. Reported: {reported}",
        )
    elif all(report.answer == "stale" for report in matching):
        yield Violation("outcome", id, f"the completion with fence {final.fence} was rejected as stale, but was stored")


def _check_one_outcome_per_fence(id: str, task: TaskHistory) -> Iterator[Violation]:
    applied: dict[int, Report] = {}
    for report in task.reports:
        if report.answer != "applied":
            continue
        first = applied.setdefault(report.fence, report)
        if (first.outcome, first.body) != (report.outcome, report.body):
            yield Violation("outcome", id, f"two different outcomes were applied with fence {report.fence}")


# ---- fences ----------------------------------------------------------------------------------------


def _check_fences(history: History, tasks: dict[str, TaskHistory], floor: int) -> Iterator[Violation]:
    """Check that fencing tokens are unique, increasing and above ``floor``, and that no handler ran twice under one."""
    first_grant_by_fence: dict[int, Grant] = {}
    executed_fences: set[int] = set()
    for grant in history.grants:
        first = first_grant_by_fence.setdefault(grant.fence, grant)
        # One lease can be recorded twice, under different names (``by``): when the worker receives it, and when the
        # handler runs (``ran``). The names are therefore compared only between records of the same kind.
        if first.id != grant.id or (first.by != grant.by and first.ran == grant.ran):
            yield Violation(
                "fence",
                grant.id,
                f"fence {grant.fence} was granted to {grant.by}, and also to {first.by} for task {first.id}",
            )
        if grant.ran:
            if grant.fence in executed_fences:
                yield Violation("fence", grant.id, f"the handler ran twice with fence {grant.fence}")
            executed_fences.add(grant.fence)
        if grant.fence <= floor:
            yield Violation(
                "fence", grant.id, f"fence {grant.fence} is not higher than fence {floor} from earlier in the run"
            )
        # The division gives the log entry that created the lease. That entry cannot be later than the response's index.
        if grant.index is not None and grant.fence // FENCE_ORDINALS > grant.index:
            yield Violation(
                "fence",
                grant.id,
                f"fence {grant.fence} refers to an entry after index {grant.index}, where it was granted",
            )
    yield from _check_fences_increase(history)
    for key, task in tasks.items():
        if task.final is not None:
            attempt_fences = [fence for fence in task.final.fences if fence]
            if any(late <= early for early, late in itertools.pairwise(attempt_fences)):
                yield Violation("fence", key, f"the fences in the attempt history do not increase: {attempt_fences}")
            if task.final.fence and task.final.fence < max(task.fences()):
                yield Violation(
                    "fence",
                    key,
                    f"the task finished with fence {task.final.fence}, but was also granted with the higher fence "
                    f"{max(task.fences())}",
                )


def _check_fences_increase(history: History) -> Iterator[Violation]:
    """Check that a grant's token is not lower than any that a worker had received when the grant was requested."""
    by_request_time = sorted((g for g in history.grants if g.start is not None), key=lambda g: g.start or 0)
    by_response_time = sorted(history.grants, key=lambda g: g.end)
    first_received_at: dict[int, int] = {}
    for grant in by_response_time:
        first_received_at.setdefault(grant.fence, grant.end)
    received_count, highest = 0, 0
    for grant in by_request_time:
        start = grant.start or 0
        while received_count < len(by_response_time) and by_response_time[received_count].end < start:
            highest = max(highest, by_response_time[received_count].fence)
            received_count += 1
        # A token that had been received before this request is exempt, because the broker only delivered that lease
        # again.
        if grant.fence < highest and first_received_at[grant.fence] > start:
            yield Violation("fence", grant.id, f"fence {grant.fence} was granted after the higher fence {highest}")


# ---- stale outcomes --------------------------------------------------------------------------------


def _check_stale(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check that no worker's outcome was applied after the task had been leased again with a higher fencing token."""
    for report in task.reports:
        if report.answer != "applied":
            continue
        later = [grant for grant in task.grants if grant.fence > report.fence]
        # A worker had received the later lease before this outcome was even sent.
        if any(grant.end < report.start for grant in later):
            yield Violation(
                "stale",
                id,
                f"outcome {report.outcome} with fence {report.fence} was applied after fence {later[0].fence} was "
                "granted",
            )
        # A completed task is never leased again, so no later lease may exist at all.
        elif report.outcome == "complete" and later:
            yield Violation(
                "stale",
                id,
                f"the task completed with fence {report.fence}, but was also granted with the later fence "
                f"{later[0].fence}",
            )


# ---- order -----------------------------------------------------------------------------------------


def _check_order(tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Check that the tasks of each queue and type were granted in priority order, and then in FIFO order."""
    groups: defaultdict[tuple[str, str], list[tuple[Submit, int, bool]]] = defaultdict(list)
    successors = set(_find_successors(tasks))
    for task in tasks.values():
        fences = task.fences()
        # Skip tasks that were never leased or submitted, and tasks that a client cancelled, retried or purged.
        if not fences or not task.submits or task.changes:
            continue
        submit = min(task.submits, key=lambda item: item.start)
        # ``timed`` marks a task that may be held back, for example by a delay. Conflicting submissions are skipped too.
        if submit.timed or submit.id in successors or len({item.content for item in task.submits}) > 1:
            continue
        groups[submit.queue, submit.type].append((submit, min(fences), _was_queued_once(task)))
    for entries in groups.values():
        yield from _check_fifo_order(entries)
        yield from _check_priority_order(entries)


def _find_successors(tasks: dict[str, TaskHistory]) -> Iterator[str]:
    """Yield the tasks that may have waited for a cancelled holder of their unique key to stop.

    That holder has stopped once a task that was submitted after its cancellation has been granted.
    """
    cancellations: defaultdict[str, list[int]] = defaultdict(list)  # The start times, for holders that may be stopping.
    holders = [task for task in tasks.values() if task.submits and task.submits[0].unique and task.fences()]
    for task in sorted(holders, key=lambda task: min(task.fences())):
        submit = min(task.submits, key=lambda item: item.start)
        starts = cancellations[str(submit.unique)]
        if any(each.end is None or start < each.end for start in starts for each in task.submits):
            yield submit.id
        starts[:] = [start for start in starts if start >= submit.start]
        starts += [change.start for change in task.changes if change.verb == "cancel" and change.error is None]


def _was_queued_once(task: TaskHistory) -> bool:
    """Return whether a task was certainly queued only once, so that its only lease shows its position in the queue."""
    final = task.final
    return (
        len(task.submits) == 1
        and task.submits[0].answer == "created"
        and len(task.fences()) == 1
        and final is not None
        and final.attempt == 1
        and final.crashes == 0
        and len(final.fences) <= 1
    )


def _check_fifo_order(entries: list[tuple[Submit, int, bool]]) -> Iterator[Violation]:
    """Check that tasks of equal priority were leased to workers in the order of their submission.

    If task A was accepted before task B was sent, A must be leased first. Fencing tokens increase with each lease, so A
    must have the lower token. A is considered only if it was queued exactly once.

    Each item of ``entries`` is (submission, first fencing token, whether the task was queued only once).
    """
    by_priority: defaultdict[int, list[tuple[Submit, int, bool]]] = defaultdict(list)
    for member in entries:
        by_priority[member[0].priority].append(member)
    for same_priority in by_priority.values():
        accepted = sorted(
            (
                (submit.end, fence, submit.id)
                for submit, fence, was_queued_once in same_priority
                if was_queued_once and submit.end is not None
            )
        )
        accepted_count, highest = 0, (0, "")
        for submit, fence, _once in sorted(same_priority, key=lambda member: member[0].start):
            while accepted_count < len(accepted) and accepted[accepted_count][0] < submit.start:
                highest = max(highest, (accepted[accepted_count][1], accepted[accepted_count][2]))
                accepted_count += 1
            # ``highest`` is the (token, task ID) of the last task to be leased among those accepted before this one was
            # sent.
            if highest[0] > fence:
                message = (
                    f"the task (fence {fence}) overtook {highest[1]} (fence {highest[0]}), which was submitted earlier"
                )
                yield Violation("order", submit.id, message)


def _check_priority_order(entries: list[tuple[Submit, int, bool]]) -> Iterator[Violation]:
    """Check that no task was granted while a task with a higher priority was waiting.

    Any higher-priority task that was submitted before the grant's log index must have a lower token. Such a task is
    considered only if it was queued exactly once. ``entries`` is the same as for ``_check_fifo_order``.
    """
    for priority in sorted({submit.priority for submit, _fence, _once in entries}):
        higher_priority = sorted(
            (submit.index, fence, submit.id)
            for submit, fence, was_queued_once in entries
            if was_queued_once and submit.priority > priority and submit.index is not None
        )
        this_priority = sorted((fence, submit.id) for submit, fence, _once in entries if submit.priority == priority)
        queued_count = 0
        # The token and ID of the last task to be leased among the higher-priority tasks that were already waiting.
        last_fence, last_id = 0, ""
        for fence, task_id in this_priority:
            lease_index = fence // FENCE_ORDINALS
            while queued_count < len(higher_priority):
                submitted_index, other_fence, other_id = higher_priority[queued_count]
                if submitted_index >= lease_index:
                    break
                last_fence, last_id = max((last_fence, last_id), (other_fence, other_id))
                queued_count += 1
            if last_fence > fence:
                yield Violation(
                    "order",
                    task_id,
                    f"the task (fence {fence}) overtook {last_id} (fence {last_fence}), which has a higher priority",
                )
