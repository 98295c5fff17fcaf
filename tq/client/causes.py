"""Follows the links between tasks from an explanation to its cause."""

from collections.abc import Callable
from typing import Final, cast

from tq.client.effects import Operation
from tq.client.models import Explanation
from tq.errors import Backpressure, BrokerUnavailable, NotFound
from tq.model.enums import FINAL_STATE_NAMES
from tq.model.explain_facts import ExplainFacts

LINKS_MAX: Final = 10
Explain = Callable[[str], Operation[Explanation]]


def find_causes(explain: Explain, explanation: Explanation) -> Operation[list[Explanation]]:
    """Return the tasks and groups that account for a task's state, from the nearest to the root cause.

    A task waits, or was skipped, because of the item that it needs. In the other direction, a child task or promise is
    cancelled when the durable task that awaits it stops. A completed task's work is not done until its hook completes.
    """
    causes: list[Explanation] = []
    seen = {explanation.facts.get("id", "")}
    while len(causes) < LINKS_MAX and (cause := (yield from _find_cause(explain, facts_of(explanation), seen))):
        causes.append(explanation := cause)
    return causes


def facts_of(explanation: Explanation) -> ExplainFacts:
    return cast(ExplainFacts, explanation.facts)


def find_subject(explanation: Explanation) -> Explanation:
    """Return the item that needs the user's attention: a failed task, the first that a limit blocks, or the cause."""
    has_failed = explanation.facts.get("state") in FINAL_STATE_NAMES and explanation.facts["state"] != "completed"
    chain = [explanation] if has_failed else [explanation, *explanation.causes]
    return next((item for item in chain if "limit" in item.facts), chain[-1])


def select_decisive(causes: list[Explanation]) -> list[Explanation]:
    """Return the root cause, and the tasks that wait for it through a limit."""
    return [cause for cause in causes if cause is causes[-1] or "limit" in cause.facts]


def describe_cause(cause: Explanation) -> str:
    return f"{cause.facts['type'] or 'group'} {cause.facts['id']} is {cause.why}"


def describe_with_root_cause(explanation: Explanation) -> str:
    return ". Cause: ".join([explanation.why, *map(describe_cause, select_decisive(explanation.causes))])


def _find_cause(explain: Explain, facts: ExplainFacts, seen: set[str]) -> Operation[Explanation | None]:
    is_cancelled = facts.get("state") == "cancelled" and not facts.get("reason")
    for id in facts.get("awaited_by", []) if is_cancelled else _needed_ids(facts):
        if id in seen:
            continue
        seen.add(id)
        try:
            other = yield from explain(id)
        except NotFound:  # It was purged in the meantime.
            continue
        except Backpressure, BrokerUnavailable:  # The explanations that have arrived are still valid.
            return None
        if not is_cancelled or _stopped_first(facts_of(other), facts):
            return other
    return None


def _needed_ids(facts: ExplainFacts) -> list[str]:
    """Return the IDs of the items that a task or group waits for, that hold its limit, or whose failure ended it."""
    match facts:
        case {"skipped_by": row}:
            rows = [row]
        case {"state": "dead"}:
            rows = facts.get("failed_members", [])
        case {"state": "completed"}:
            return [id for id, _type, state in facts.get("hooks", ()) if state != "completed"]
        case {"limit": limit}:
            return limit.get("held_by", [])
        case _:
            rows = facts.get("waits_for", [])
    return [id for id, *_ in rows]


def _stopped_first(parent: ExplainFacts, child: ExplainFacts) -> bool:
    """Return whether the parent stopped before its child was cancelled, rather than as a result of that."""
    if parent["state"] not in FINAL_STATE_NAMES and "cleanup_started_at" not in parent:
        return bool(parent.get("cancelling"))
    cancelled_at = _stopped_at(child)
    # Times can be equal. A parent that the cancellation resumed has started again since then.
    was_resumed = parent["state"] != "cancelled" and (parent.get("started_at") or 0) >= cancelled_at
    return _stopped_at(parent) <= cancelled_at and not was_resumed


def _stopped_at(facts: ExplainFacts) -> float:
    return facts.get("cleanup_started_at") or facts.get("ended_at") or 0
