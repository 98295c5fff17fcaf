"""Recognizes the workflow in an outbox row, so that the broker can record its parts.

A row cannot list them, because the relays of older releases reject any further field. A workflow that fits into one row
shows its parts anyway: each task or group outside a group waits for the step before it.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from tq import limits
from tq.model.task_spec import ON_DONE, ON_FAILURE, Spec, parse_each
from tq.model.workflow_parts import PartRole, WorkflowBatch


def recognize_workflow(raws: list[bytes], groups: list[Any]) -> WorkflowBatch | None:
    """Describe an atomic batch as a workflow, or return None unless it is exactly one complete chain."""
    specs = [spec for spec in parse_each(raws) if isinstance(spec, Spec)]
    if len(specs) < len(raws) or any(name is None or open_ms is not None for _id, name, open_ms, *_ in groups):
        return None
    ids = [*(spec.id for spec in specs), *(id for id, *_ in groups)]
    positions = {id: position for position, id in enumerate(ids)}
    parts: list[list[int]] = []
    previous: list[int] | None = None  # The latest step.
    for id, first_task in _list_outermost(specs, groups).items():
        conditions = dict(first_task.depends_on)
        condition = None if previous is None else conditions.get(ids[previous[0]])
        # A first step with a dependency may continue an earlier row.
        if conditions if previous is None else condition is None:
            return None
        parts.append([positions[id], PartRole.ERROR_HANDLER if condition == ON_FAILURE else PartRole.STEP])
        if previous is not None and condition == ON_DONE and previous[0] >= len(specs):
            keeps_failed = dict(first_task.inputs).get(ids[previous[0]], "").startswith("+")
            previous[1] = PartRole.KEEPS_FAILED if keeps_failed else PartRole.SKIPS_FAILED
        if condition != ON_FAILURE:
            previous = parts[-1]
    workflow_id = blake2b(b"".join(ids), digest_size=limits.ID_BYTES).digest()
    return WorkflowBatch(workflow_id, 0, [[position, int(role)] for position, role in parts], True, None)


def _list_outermost(specs: list[Spec], groups: list[Any]) -> dict[bytes, Spec]:
    """Return the tasks and groups that are in no group, in order, each with its first task."""
    enclosing = {member: id for id, *_, members, steps in groups for member in (*members, *steps)}
    outermost: dict[bytes, Spec] = {}
    for spec in specs:
        id = spec.id
        for _ in range(limits.GROUP_DEPTH_MAX):
            id = enclosing.get(id, id)
        outermost.setdefault(id, spec)
    return outermost
