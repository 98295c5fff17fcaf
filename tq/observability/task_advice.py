"""Suggests how to unblock a pending task or fix a dead one, for both ``tq explain`` and the web UI.

Actions for which the web UI has buttons, such as retrying and cancelling, are left to the callers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import attrs

from tq.model.explain_facts import ExplainFacts, is_argument_error
from tq.observability.diagnostics import Worker
from tq.observability.remedies import EMBEDDED_REMEDIES
from tq.util.shell_quote import command
from tq.util.suggest import describe_similar_work


@attrs.frozen
class Suggestion:
    """A piece of advice that starts in lower case, and the command that goes with it, if any."""

    text: str
    command: str = ""


RERUN_PARENT: Final = "nothing would undo a retry, so run the parent as a new task with `tq run-again ID`"
FAILED_UNDOS_SHOWN: Final = 5
_BY_DEAD_REASON: Final = {
    "poison": (
        "the task may be crashing its process or running out of memory. Check its last log lines and the worker log"
    ),
    "deadline": "the task missed the deadline that was set at submission. Retrying it restarts the deadline",
    "permanent": "the error is permanent, so fix its cause before you retry the task",
    "futile": "fix the cause of the error, then retry the task. It resumes where it stopped",
    "unmet": "a dependency did not complete. Retrying this task also retries that dependency",
}


def suggest_fixes(
    facts: ExplainFacts, workers: Iterable[Worker] = (), *, is_embedded: bool = False
) -> list[Suggestion]:
    """Return advice for a pending, snoozed or failed task, given the ``facts`` that the broker's ``explain`` returned.

    ``workers`` are the connected workers. If none handles the task's type, similar names among their types point to a
    typo. ``is_embedded`` is whether the task is in an embedded queue.
    """
    if facts.get("is_undone_by_parent"):
        return [*_suggest_for_undos(facts), Suggestion(RERUN_PARENT)]
    match facts["state"]:
        case "pending":
            return _suggest_for_pending(facts, workers, is_embedded=is_embedded)
        case "scheduled" if facts.get("ends_before_due"):
            return [Suggestion("`expires_in` and `deadline` include delays, so submit the task with a longer limit")]
        case "scheduled" if facts.get("celery") and is_argument_error(facts.get("snooze_error", "")):
            return [Suggestion("start a Celery worker that has this task. Otherwise, the task fails in a few minutes")]
        case "scheduled" if is_argument_error(facts.get("snooze_error", "")):
            advice = (
                "correct the submitter's arguments. The task fails in a few minutes, unless another worker accepts them"
            )
            return [Suggestion(advice)]
        case "scheduled" | "waiting" if facts.get("has_worker") is False:
            return _suggest_worker(facts, workers, is_embedded=is_embedded)
        case "scheduled" | "waiting" if facts.get("snooze_error"):
            return [Suggestion("a snooze uses no attempt, so it repeats until the cause of this error is gone")]
        case "dead" | "cancelled" if facts.get("is_undone"):
            return _suggest_for_undos(facts)
        case _ if facts.get("is_overtaken"):
            advice = "if the task may run after the later tasks with its order key, retry it out of order"
            return [Suggestion(advice, command("tq retry --out-of-order {}", facts["id"]))]
        # The error is stored in the step history, so every retry would raise it again.
        case "dead" if facts.get("is_error_replayed"):
            return [
                Suggestion("a retry would replay the error, so rerun the task", command("tq run-again {}", facts["id"]))
            ]
        case "dead" if text := _BY_DEAD_REASON.get(facts.get("reason") or ""):
            return [Suggestion(text), *_suggest_for_chord(facts)]
        case "dead":
            return _suggest_for_chord(facts)
    return []


def _suggest_for_undos(facts: ExplainFacts) -> list[Suggestion]:
    """Return advice for each compensation of the task's steps that was rejected or has failed."""
    rejected_types = dict.fromkeys(type_ for _id, type_, _reason in facts.get("refused_undos", ()))
    return [
        Suggestion(f"the compensation {type_} could not be submitted, so undo its step manually")
        for type_ in rejected_types
    ] + [
        Suggestion(f"fix the cause, then retry the compensation {type_}", command("tq retry {}", id))
        for id, type_, _state in facts.get("failed_undos", [])[:FAILED_UNDOS_SHOWN]
    ]


def suggest_for_cleanup(facts: ExplainFacts) -> list[Suggestion]:
    """Return advice about an unsuccessful task's cleanup, and about the children that have outlived the task."""
    suggestions = []
    if (id := facts.get("cleanup_task")) and facts["cleanup"] == "stuck":
        suggestions += [
            Suggestion("see why the cleanup is stuck", command("tq explain {}", id)),
            Suggestion("to skip that part of the cleanup, cancel its task", command("tq cancel {}", id)),
        ]
    elif id and facts["cleanup"] == "failed" and not facts.get("failed_undos"):
        suggestions.append(Suggestion("see why the cleanup has failed", command("tq explain {}", id)))
    return suggestions + [
        Suggestion(
            f"the child {type_} is still {state}. Cancel it if it is no longer needed", command("tq cancel {}", id)
        )
        for id, type_, state in facts.get("unfinished_children", ())
    ]


def _suggest_for_chord(facts: ExplainFacts) -> list[Suggestion]:
    """Return advice for a dead member of a Celery chord, because a retry may not start the body."""
    celery = facts.get("celery")
    if celery is None:
        return []
    fields = celery if isinstance(celery, dict) else attrs.asdict(celery)
    if not fields.get("chord") or not fields.get("group"):
        return []
    body, _id = fields["chord"]
    text = (
        f"if this task's Celery chord has already failed, a retry does not start its body, {body}. Send the chord "
        "again, or retry its members and then call the body with their results. To list the members"
    )
    return [Suggestion(text, command("tq list --payload {}", fields["group"]))]


def _suggest_for_pending(facts: ExplainFacts, workers: Iterable[Worker], *, is_embedded: bool) -> list[Suggestion]:
    """Return advice for the first reason why a pending task has not started."""
    queue = facts["queue"]
    if facts.get("paused"):
        return [Suggestion("resume the queue to let this task start", command("tq queues resume {}", queue))]
    if facts.get("has_worker") is False:
        return _suggest_worker(facts, workers, is_embedded=is_embedded)
    if blocked := _describe_blocking_limit(facts):
        text = f"adding workers will not help, because a limit is blocking this task. It can start {blocked.text}"
        return [Suggestion(text, blocked.command)]
    if facts.get("ahead") and is_embedded:
        return [Suggestion(f"to run more tasks concurrently, {EMBEDDED_REMEDIES.backlog.action}")]
    if facts.get("ahead"):
        text = "to run more tasks concurrently, add workers or raise their concurrency"
        return [Suggestion(text, "tq worker MODULE --concurrency N")]
    return []


def _suggest_worker(facts: ExplainFacts, workers: Iterable[Worker], *, is_embedded: bool) -> list[Suggestion]:
    queue, type_ = facts["queue"], facts["type"]
    similar = "" if facts.get("draining_workers") else describe_similar_work(workers, type_)
    start = Suggestion(f"start a worker that has a handler for {type_}", command("tq worker MODULE --queues {}", queue))
    if is_embedded:
        start = Suggestion(f"start or restart the application, which must import {type_} and serve the queue {queue}")
    return [Suggestion(similar), start] if similar else [start]


def _describe_blocking_limit(facts: ExplainFacts) -> Suggestion | None:
    """Return a clause such as "when the rate limit of its key allows" for a task that a limit blocks, or else None."""
    limit, queue = facts.get("limit") or {}, facts["queue"]
    explain_holder = next((command("tq explain {}", id) for id in limit.get("held_by", ())), "")
    match limit.get("name"):
        case "concurrency_key":
            return Suggestion("when a running task with the same concurrency key finishes", explain_holder)
        case "order_key":
            return Suggestion("when the earlier tasks with the same order key have finished", explain_holder)
        case "rate_key":
            return Suggestion("when the rate limit of its key allows")
        case "named":
            name, key = limit["limit"], limit.get("key")
            show = command("tq limits show {} --key {}", name, key) if key else command("tq limits show {}", name)
            return Suggestion(f"when the limit {name} allows", show)
        case "concurrency":
            text = "when a running task of the queue finishes, or when you raise the concurrency limit"
            return Suggestion(text, command("tq queues set {} --concurrency N", queue))
        case "rate":
            text = "when the queue's rate limit allows, or when you raise that limit"
            return Suggestion(text, command("tq queues set {} --rate RATE", queue))
    # ``ahead`` is the number of tasks before this one in the queue. It is missing while the task is still waiting
    # behind others with the same concurrency, rate or order key.
    if "ahead" not in facts:
        return Suggestion("after the earlier tasks with the same keys")
    return None
