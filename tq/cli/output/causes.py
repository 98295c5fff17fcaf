"""Follows the links between tasks from an explanation to its cause, for ``tq explain``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tq.cli.output import render
from tq.errors import NotFound
from tq.model.enums import FINAL_STATE_NAMES
from tq.model.explain_facts import ExplainFacts

if TYPE_CHECKING:
    from tq.client.sync_client import Client

LINKS_MAX: Final = 10
Cause = tuple[str, ExplainFacts]
"""The explanation of another task or group, and its facts."""


def find_causes(client: Client, facts: ExplainFacts) -> list[Cause]:
    """Return the tasks and groups that account for a task's state, from the nearest to the root cause.

    A task waits, or was skipped, because of the item that it needs. In the other direction, a child task or promise is
    cancelled when the durable task that awaits it stops.
    """
    causes: list[Cause] = []
    seen = {facts["id"]}
    while len(causes) < LINKS_MAX and (cause := _find_cause(client, facts, seen)) is not None:
        causes.append(cause)
        _why, facts = cause
    return causes


def _find_cause(client: Client, facts: ExplainFacts, seen: set[str]) -> Cause | None:
    is_cancelled = facts["state"] == "cancelled" and not facts.get("reason")
    for id in facts.get("awaited_by", []) if is_cancelled else _needed_ids(facts):
        if id in seen:
            continue
        seen.add(id)
        try:
            explanation = client.explain(id)
        except NotFound:  # It was purged in the meantime.
            continue
        other: ExplainFacts = render.to_json(explanation.facts)
        if not is_cancelled or _stopped_first(other, facts):
            return explanation.why, other
    return None


def _needed_ids(facts: ExplainFacts) -> list[str]:
    """Return the IDs of the items that a task or group is waiting for, or whose failure ended it."""
    if "skipped_by" in facts:
        rows = [facts["skipped_by"]]
    else:
        rows = facts.get("failed_members", []) if facts["state"] == "dead" else facts.get("waits_for", [])
    return [id for id, *_ in rows]


def _stopped_first(parent: ExplainFacts, child: ExplainFacts) -> bool:
    """Return whether the parent stopped before its child was cancelled, rather than as a result of that."""
    if parent["state"] not in FINAL_STATE_NAMES:
        return bool(parent.get("cancelling"))
    cancelled_at = child.get("ended_at") or 0
    # Times can be equal. A parent that the cancellation resumed has started again since then.
    was_resumed = parent["state"] != "cancelled" and (parent.get("started_at") or 0) >= cancelled_at
    return (parent.get("ended_at") or 0) <= cancelled_at and not was_resumed
