"""Builds the tree of a task's steps, children, compensations and hooks, with a limited number of requests."""

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

import attrs

from tq.client.async_client import AsyncClient
from tq.client.causes import facts_of
from tq.client.models import Explanation
from tq.client.operations.steps import StepInfo
from tq.model.enums import FINAL_STATE_NAMES
from tq.model.explain_facts import ExplainFacts
from tq.model.views import AttemptError
from tq.web.api.steps import STATES_BY_OUTCOME
from tq.web.overview import fetch_or_none, gather
from tq.web.ui.render import strip_state

FETCHED_MAX: Final = 40
"""The number of tasks and groups that one tree reads."""
CHILDREN_MAX: Final = 8
UNFINISHED_MEMBERS_MAX: Final = 2


@attrs.define
class Node:
    """A task, group or step. A step has no ``id``."""

    name: str
    state: str
    detail: str = ""
    id: str = ""
    arguments: str = ""
    children: list[Node] = attrs.Factory(list)
    omitted_count: int = 0
    cleanup: str = ""  # The status of an unsuccessful task's cleanup.


async def load_tree(client: AsyncClient, explanation: Explanation, steps: Sequence[StepInfo]) -> Node | None:
    """Return the tree below a task, or None if it has only steps that ran. Completed items are not expanded."""
    root, seen = _node_of(explanation), {explanation.facts["id"]}
    unexpanded = deque([(root, facts_of(explanation))])
    while unexpanded and len(seen) < FETCHED_MAX:
        node, facts = unexpanded.popleft()
        if node is not root:
            page = None if "members" in facts else await fetch_or_none(client.steps(node.id))
            steps = () if page is None else page.steps
        ids = [id for id in dict.fromkeys(_list_related(facts, steps)) if id not in seen]
        fetched_ids = ids[: min(2 * CHILDREN_MAX, FETCHED_MAX - len(seen))]
        seen.update(fetched_ids)
        found = await gather(*[partial(_explain, client, id) for id in fetched_ids])
        related = {item.facts["id"]: item for item in found if item is not None}
        own_steps = [_node_of_step(step) for step in steps if step.kind == "step"]
        if step_name := facts.get("limit", {}).get("step"):  # The step has no record before it starts.
            own_steps.append(Node(f"step {step_name}", "waiting", f"needs the limit {facts['limit']['limit']}"))
        node.children = sorted([*map(_node_of, related.values()), *own_steps], key=_rank)[:CHILDREN_MAX]
        total = facts["members"]["total"] if "members" in facts else len(ids) + len(own_steps)
        node.omitted_count = max(0, total - len(node.children))
        unexpanded += [
            (child, facts_of(related[child.id])) for child in node.children if child.id and child.state != "completed"
        ]
    return root if len(seen) > 1 or (root.children and "limit" in explanation.facts) else None


def _list_related(facts: ExplainFacts, steps: Sequence[StepInfo]) -> list[str]:
    """Return the IDs below an item, starting with those that are most likely to need attention."""
    awaited = [id for id, *_ in facts.get("waits_for", ())]
    if "members" in facts:
        failed = [id for id, _state in facts.get("failed_members", ())]
        return failed + awaited[:UNFINISHED_MEMBERS_MAX]
    ranked = sorted(steps, key=lambda step: step.outcome == "failed")[::-1]  # Failures come first, then the latest.
    urgent = [*facts.get("failed_undos", ()), *facts.get("unfinished_children", ()), *facts.get("hooks", ())]
    # Compensations run newest first, and those that have not been submitted yet are not found.
    undos = [step.undo for step in reversed(steps) if step.undo] if facts.get("is_undone") else []
    current = [id for id in undos if id == facts.get("cleanup_task")]
    return [*current, *[id for id, *_ in urgent], *awaited, *[id for step in ranked for id in step.tasks], *undos]


async def _explain(client: AsyncClient, id: str) -> Explanation | None:
    return await fetch_or_none(client.explain(id))


def _node_of(explanation: Explanation) -> Node:
    facts = facts_of(explanation)
    return Node(
        facts["type"] or "group",
        facts["state"],
        strip_state(facts["state"], explanation.why),
        facts["id"],
        facts.get("arguments") or "",
        cleanup=facts.get("cleanup", ""),
    )


def _node_of_step(step: StepInfo) -> Node:
    state = "waiting" if step.outcome is None else STATES_BY_OUTCOME[step.outcome]
    return Node(f"step {step.name}", state, "" if step.error is None else AttemptError.decode(step.error).summary)


def _rank(node: Node) -> tuple[bool, bool]:
    """Return a sort key that puts failures first and completed items last."""
    return node.state == "completed", node.state not in FINAL_STATE_NAMES
