"""Recognizes the workflow in an outbox row, so that the broker can record its parts.

A row cannot list them, because a relay of 0.14.0 rejects any further field. A workflow that fits into one row
shows its parts anyway: each task or group outside a group waits for the step before it.

Only a group's ``failed`` policy may leave no trace, as in a final group. The row's first task then has a header with
the policies. A relay removes that header.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final

from tq import limits
from tq.errors import PayloadTooLarge
from tq.model.task_spec import ON_DONE, ON_FAILURE, Spec, encode, parse, parse_each
from tq.model.workflow_parts import PartRole, WorkflowBatch

_POLICIES_HEADER: Final = "tq-failed"
_LETTERS: Final[dict[int, str]] = {PartRole.SKIPS_FAILED: "s", PartRole.KEEPS_FAILED: "k"}
_ROLES: Final = {letter: int(role) for role, letter in _LETTERS.items()}


def note_policies(raws: list[bytes], groups: list[Any], batch: WorkflowBatch) -> list[bytes]:
    """Return a workflow's tasks for an outbox row, with the header if a relay needs it to recognize the workflow."""
    policies = _format_policies(batch)
    recognized = _recognize(raws, groups) if policies.strip("-") and raws else None
    if recognized is None or len(recognized.parts) != len(batch.parts) or _format_policies(recognized) == policies:
        return raws
    first = parse(raws[0])
    marked = encode(first._replace(headers=tuple(sorted([*first.headers, (_POLICIES_HEADER, policies)]))))
    try:
        parse(marked)
    except PayloadTooLarge:  # The task's own headers matter more.
        return raws
    return [marked, *raws[1:]]


def recognize_workflow(raws: list[bytes], groups: list[Any]) -> tuple[list[bytes], WorkflowBatch | None]:
    """Return the tasks of an atomic batch as they were submitted, and its description if it is a whole workflow."""
    batch = _recognize(raws, groups)
    if batch is None or not raws or (policies := dict((first := parse(raws[0])).headers).get(_POLICIES_HEADER)) is None:
        return raws, batch
    for part, letter in zip(batch.parts, policies, strict=False):
        part[1] = _ROLES.get(letter, part[1])
    headers = tuple(pair for pair in first.headers if pair[0] != _POLICIES_HEADER)
    return [encode(first._replace(headers=headers)), *raws[1:]], batch


def _format_policies(batch: WorkflowBatch) -> str:
    return "".join(_LETTERS.get(role, "-") for _position, role in batch.parts)


def _recognize(raws: list[bytes], groups: list[Any]) -> WorkflowBatch | None:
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
