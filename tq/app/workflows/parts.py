"""Describes each request of a workflow, so that the broker can record its parts (``tq/model/workflow_parts.py``)."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from tq import limits
from tq.app.workflows.nodes import GroupNode, Nodes, Role, TaskNode
from tq.client.ids import to_bytes
from tq.model.workflow_parts import PartRole, WorkflowBatch
from tq.worker.context import CURRENT

_GROUP_ROLES: Final = {"stop": PartRole.STEP, "skip": PartRole.SKIPS_FAILED, "keep": PartRole.KEEPS_FAILED}


def identify_workflow(nodes: Nodes, ids: Sequence[str]) -> bytes:
    """Return the ID under which the broker records a workflow whose nodes have these IDs.

    It is the ID of the last step, by which a durable task names its child. An explicit ID can end several workflows.
    """
    last = next(index for index in reversed(range(len(nodes))) if nodes[index].role is Role.STEP)
    if not nodes[last].explicit_id:
        return to_bytes("id", ids[last])
    return blake2b(b"".join([to_bytes("id", id) for id in ids]), digest_size=limits.ID_BYTES).digest()


class PartList:
    """Numbers the parts of one workflow across its requests."""

    def __init__(self, nodes: Nodes, ids: Sequence[str]) -> None:
        self._nodes, self._ids = nodes, ids
        self._listed: set[int] = set()
        context = CURRENT.get(None)
        is_returned = context is not None and context.side_state.returned_nodes is nodes
        self._owner = [context.id_bytes, context.fence] if context is not None and is_returned else None
        # A task that is submitted alone needs no record, because its own ID reaches all of it.
        is_single_task = len(nodes) == 1 and isinstance(nodes[0], TaskNode)
        self._id = None if is_single_task and not is_returned else identify_workflow(nodes, ids)

    def describe(self, indexes: list[int], *, is_last: bool) -> WorkflowBatch | None:
        """Describe the next request, whose tasks and groups are the nodes at ``indexes``."""
        if self._id is None:
            return None
        first_number = len(self._listed)
        positions = {
            index: position
            for position, index in enumerate(indexes)
            if self._nodes[index].role is not Role.MEMBER and index not in self._listed
        }
        self._listed.update(positions)
        parts = [[positions[index], int(_role_of(self._nodes[index]))] for index in sorted(positions)]
        return WorkflowBatch(self._id, first_number, parts, is_last, self._owner)


def _role_of(node: TaskNode | GroupNode) -> PartRole:
    if isinstance(node, GroupNode):
        return _GROUP_ROLES[node.failed]
    return PartRole.ERROR_HANDLER if node.role is Role.ERROR_HANDLER else PartRole.STEP
