"""Was the contract kept? Reads a history (records.py) and what the broker says at the end, and finds each breach.

The checker knows nothing of the broker's inside. It reasons from two orders only:

- **real time**: what was answered before something else was asked for came first;
- **the log**: a fence names the entry of its grant (``fence // FENCE_ORDINALS``), and a reply's index is at or
  behind the entry of what it answers.

Each rule is sound for requests that overlap, for outcomes that are unknown and for grants that nobody lived to
write down: where an order is not certain, nothing is claimed. So every breach is a bug of the broker, the client
or the worker.

Rules (the names stand in a breach):
    lost          an accepted task that the end does not know, or, after a drain, that has not ended
    invented      a task that no one submitted, or that was purged and is back
    outcome       the recorded end is one that a worker reported under the recorded fence; one that was answered
                  "applied" and ends a task is the recorded one; an end that was shown stays
    fence         a fence belongs to one grant; what was granted later has a higher one; a handler runs once per fence
    stale         an outcome under a fence older than a grant already handed out is not applied
    order         inside one queue and type: the higher priority first, then the earlier submitted
    read          no reply is behind min_index or behind what its asker saw; a read shows what is at or before its
                  index, and the same as any other at this index; a linearizable one is behind nobody
    count         each applied outcome is in the history, and attempt and crashes are what the history adds up to
    early         nothing is granted before its delay is over, or before the tasks have completed whose success it needs
    skipped       nothing is skipped that needed only successes, and got them
    duplicate     one "created" per id or idempotency key; the same again is "duplicate", other content "conflict"
    unique        no second task of a unique key while the first lives
    remembered    a grant brings what earlier attempts have left for it, and nothing else
    undone        what a task did is undone unless it completed, the last step first, each after the one before
    answer        a promise has one answer
    taken         a task gets the results of those that it takes from, and no others
    paused        nothing is granted from a queue that was paused before and not resumed since, by the log
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator

from tq.limits import FENCE_ORDINALS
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
    """Every breach found, in the order of the rules.

    drained: the run ended with all work done, so a task that has not ended is lost.
    fence_floor: the highest fence of an earlier part of the run; all of this part lie above.
    """
    tasks = group_by_task(history)
    breaches: list[Violation] = []
    for key, task in tasks.items():
        breaches.extend(_check_lost_or_invented(key, task, drained))
        breaches.extend(_check_outcome(key, task))
        breaches.extend(_check_stale(key, task))
    breaches.extend(_check_fences(history, tasks, fence_floor))
    breaches.extend(_check_order(tasks))
    breaches.extend(check_reads(history, tasks))
    breaches.extend(check_counts(history, tasks))
    breaches.extend(check_paused(history, tasks))
    breaches.extend(check_checkpoints(history, tasks))
    breaches.extend(check_steps(history, tasks))
    breaches.extend(check_compensations(tasks))
    breaches.extend(check_inputs(history, tasks))
    breaches.extend(check_promises(tasks))
    return breaches


def highest_fence(history: History) -> int:
    """For ``fence_floor`` of the next part."""
    seen = max((grant.fence for grant in history.grants), default=0)
    return max(seen, max((final.fence for final in history.finals), default=0))


# ---- none lost, none invented ----------------------------------------------------------------------


def _check_lost_or_invented(id: str, task: TaskHistory, drained: bool) -> Iterator[Violation]:
    accepted = [submit for submit in task.submits if submit.is_accepted]
    if not task.submits and (task.final is not None or task.grants):
        yield Violation("invented", id, "nobody submitted it")
    purged = [change for change in task.changes if change.verb == "purge" and change.state is not None]
    if purged and task.final is not None:
        yield Violation("invented", id, f"purged for {purged[0].by} at {purged[0].index}, and {task.final.state} now")
    if task.final is None:
        if accepted and not task.may_have_had("purge"):
            yield Violation(
                "lost", id, f"accepted by {accepted[0].by} in index {accepted[0].index}, unknown at the end"
            )
        elif task.grants and not accepted and not task.may_have_had("purge"):
            yield Violation("lost", id, f"granted under fence {task.grants[0].fence}, unknown at the end")
    elif task.final.state not in UNFINISHED and task.final.state not in FINISHED:
        yield Violation("lost", id, f"state {task.final.state!r} does not exist")
    elif drained and task.final.state not in FINISHED:
        yield Violation("lost", id, f"still {task.final.state} after the drain")


# ---- one recorded outcome, reported under its fence ------------------------------------------------


def _check_outcome(id: str, task: TaskHistory) -> Iterator[Violation]:
    final = task.final
    if final is None:
        return
    if final.state == "completed":
        yield from _check_completion(id, task, final)
    elif final.state == "cancelled" and final.reason != "replaced" and not task.may_have_had("cancel"):
        yield Violation("outcome", id, "cancelled, and nobody asked for it")
    elif final.state == "expired" and not any(submit.expires for submit in task.submits):
        yield Violation("outcome", id, "expired, and it has no time limit")
    elif final.state == "skipped" and not any(submit.after for submit in task.submits):
        yield Violation("outcome", id, "skipped, and it depends on nothing")
    elif final.state == "dead":
        yield from _check_dead_reason(id, task, final)
    for report in task.reports:
        if report.outcome != "complete" or report.answer not in ("applied", "already"):
            continue
        if final.state != "completed":
            yield Violation(
                "outcome", id, f"complete under {report.fence} was {report.answer}, the end is {final.state}"
            )
        elif final.fence != report.fence:
            yield Violation(
                "outcome", id, f"complete under {report.fence} was {report.answer}, recorded is {final.fence}"
            )
        elif final.body != report.body:
            yield Violation("outcome", id, f"{report.answer} {report.body!r}, recorded is {final.body!r}")
    yield from _check_one_outcome_per_fence(id, task)


def _check_dead_reason(id: str, task: TaskHistory, final: FinalState) -> Iterator[Violation]:
    if final.reason == "poison" and final.crashes == 0:
        yield Violation("outcome", id, "dead of crashes without a crash")
    elif final.reason == "deadline" and not any(submit.deadline for submit in task.submits):
        yield Violation("outcome", id, "dead of a deadline that it has not")
    elif final.reason in ("attempts", "permanent", "futile", "unmet") and not _has_failed_attempt(task, final):
        yield Violation("outcome", id, f"dead, reason {final.reason}, and no attempt failed")


def _has_failed_attempt(task: TaskHistory, final: FinalState) -> bool:
    """An attempt failed as a worker told, or had left its task to what it cannot wait for; or
    its time ran out, which nobody tells."""
    return "timed_out" in final.outcomes or any(report.outcome in ("fail", "follow", "wait") for report in task.reports)


def _check_completion(id: str, task: TaskHistory, final: FinalState) -> Iterator[Violation]:
    completes = [report for report in task.reports if report.outcome == "complete"]
    matching = [report for report in completes if report.fence == final.fence and report.body == final.body]
    if not matching:
        told = [(report.fence, report.body) for report in completes][:3]
        yield Violation("outcome", id, f"nobody reported {final.body!r} under fence {final.fence}; reported: {told}")
    elif all(report.answer == "stale" for report in matching):
        yield Violation("outcome", id, f"refused as stale under fence {final.fence}, and yet recorded")


def _check_one_outcome_per_fence(id: str, task: TaskHistory) -> Iterator[Violation]:
    applied: dict[int, Report] = {}
    for report in task.reports:
        if report.answer != "applied":
            continue
        first = applied.setdefault(report.fence, report)
        if (first.outcome, first.body) != (report.outcome, report.body):
            yield Violation("outcome", id, f"two outcomes applied under fence {report.fence}")


# ---- fences ----------------------------------------------------------------------------------------


def _check_fences(history: History, tasks: dict[str, TaskHistory], floor: int) -> Iterator[Violation]:
    owner: dict[int, Grant] = {}
    ran: set[int] = set()
    for grant in history.grants:
        first = owner.setdefault(grant.fence, grant)
        if first.id != grant.id or (first.by != grant.by and first.ran == grant.ran):
            yield Violation(
                "fence", grant.id, f"fence {grant.fence} given to {grant.by} and for {first.id} to {first.by}"
            )
        if grant.ran:
            if grant.fence in ran:
                yield Violation("fence", grant.id, f"ran twice under fence {grant.fence}")
            ran.add(grant.fence)
        if grant.fence <= floor:
            yield Violation("fence", grant.id, f"fence {grant.fence} is not above the earlier {floor}")
        if grant.index is not None and grant.fence // FENCE_ORDINALS > grant.index:
            yield Violation(
                "fence", grant.id, f"fence {grant.fence} lies behind index {grant.index} that handed it out"
            )
    yield from _check_fences_increase(history)
    for key, task in tasks.items():
        if task.final is not None:
            rows = [fence for fence in task.final.fences if fence]
            if any(late <= early for early, late in itertools.pairwise(rows)):
                yield Violation("fence", key, f"its history does not rise: {rows}")
            if task.final.fence and task.final.fence < max(task.fences()):
                yield Violation("fence", key, f"ended under {task.final.fence}, granted under {max(task.fences())}")


def _check_fences_increase(history: History) -> Iterator[Violation]:
    """What was claimed after a grant was handed out has a higher fence, over all
    tasks, unless it is that claim again."""
    starts = sorted((g for g in history.grants if g.start is not None), key=lambda g: g.start or 0)
    ends = sorted(history.grants, key=lambda g: g.end)
    first_end: dict[int, int] = {}
    for grant in ends:
        first_end.setdefault(grant.fence, grant.end)
    done, highest = 0, 0
    for grant in starts:
        start = grant.start or 0
        while done < len(ends) and ends[done].end < start:
            highest = max(highest, ends[done].fence)
            done += 1
        if grant.fence < highest and first_end[grant.fence] > start:
            yield Violation("fence", grant.id, f"fence {grant.fence} handed out after {highest}")


# ---- stale outcomes --------------------------------------------------------------------------------


def _check_stale(id: str, task: TaskHistory) -> Iterator[Violation]:
    for report in task.reports:
        if report.answer != "applied":
            continue
        later = [grant for grant in task.grants if grant.fence > report.fence]
        if any(grant.end < report.start for grant in later):
            yield Violation(
                "stale", id, f"{report.outcome} under {report.fence} applied, after {later[0].fence} was granted"
            )
        elif report.outcome == "complete" and later:
            yield Violation("stale", id, f"granted under {later[0].fence}, completed under {report.fence}")


# ---- order -----------------------------------------------------------------------------------------


def _check_order(tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    groups: defaultdict[tuple[str, str], list[tuple[Submit, int, bool]]] = defaultdict(list)
    for task in tasks.values():
        fences = task.fences()
        if not fences or not task.submits or task.changes:
            continue
        submit = min(task.submits, key=lambda item: item.start)
        if submit.timed or len({item.content for item in task.submits}) > 1:
            continue
        groups[submit.queue, submit.type].append((submit, min(fences), _was_queued_once(task)))
    for members in groups.values():
        yield from _check_fifo_order(members)
        yield from _check_priority_order(members)


def _was_queued_once(task: TaskHistory) -> bool:
    """It entered ``pending`` once, by its submission, so its one fence tells when it left."""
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


def _check_fifo_order(members: list[tuple[Submit, int, bool]]) -> Iterator[Violation]:
    """A was accepted before B was sent, same priority: A's grant is not behind B's first."""
    by_priority: defaultdict[int, list[tuple[Submit, int, bool]]] = defaultdict(list)
    for member in members:
        by_priority[member[0].priority].append(member)
    for equals in by_priority.values():
        early = sorted(
            ((submit.end, fence, submit.id) for submit, fence, once in equals if once and submit.end is not None),
        )
        done, highest = 0, (0, "")
        for submit, fence, _once in sorted(equals, key=lambda member: member[0].start):
            while done < len(early) and early[done][0] < submit.start:
                highest = max(highest, (early[done][1], early[done][2]))
                done += 1
            if highest[0] > fence:
                message = f"granted under {fence}, before {highest[1]} ({highest[0]}) that was submitted earlier"
                yield Violation("order", submit.id, message)


def _check_priority_order(members: list[tuple[Submit, int, bool]]) -> Iterator[Violation]:
    """A of higher priority was in the log before the entry that granted B: A's grant is not behind B's first."""
    for priority in sorted({member[0].priority for member in members}):
        high = sorted(
            (submit.index, fence, submit.id)
            for submit, fence, once in members
            if once and submit.priority > priority and submit.index is not None
        )
        low = sorted((fence, submit.id) for submit, fence, _once in members if submit.priority == priority)
        done, highest = 0, (0, "")
        for fence, key in low:
            while done < len(high) and high[done][0] < fence // FENCE_ORDINALS:
                highest = max(highest, (high[done][1], high[done][2]))
                done += 1
            if highest[0] > fence:
                yield Violation(
                    "order", key, f"granted under {fence}, before {highest[1]} ({highest[0]}) of higher priority"
                )
