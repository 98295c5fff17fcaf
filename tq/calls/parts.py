"""Describes each request of a workflow, so that the broker can record its parts (``tq/model/workflow_parts.py``)."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from tq import limits
from tq.calls.interfaces import AppInterface
from tq.calls.nodes import GroupNode, Nodes, Role, TaskNode, list_dependencies
from tq.client.ids import to_bytes
from tq.client.models import Submitted
from tq.client.operations.outbox import current_outbox
from tq.client.parent_task import Placement, Upload
from tq.client.task_records import Debounce
from tq.errors import Conflict
from tq.model.workflow_parts import PartRole, PlanRequest, WorkflowBatch
from tq.serialization.custom_codecs import is_randomized
from tq.util.running_task import CURRENT_CONTEXT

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
    """Numbers the parts of one workflow across its requests, and decides whether those form a plan."""

    def __init__(self, app: AppInterface, nodes: Nodes, ids: Sequence[str]) -> None:
        self._app, self._nodes, self._ids = app, nodes, ids
        self._listed: set[int] = set()
        context = CURRENT_CONTEXT.get(None)
        self._returning = context if context is not None and context.side_state.returned_nodes is nodes else None
        # A task that is submitted alone needs no record, because its own ID reaches all of it.
        is_single_task = len(nodes) == 1 and isinstance(nodes[0], TaskNode)
        self._id = None if is_single_task and self._returning is None else identify_workflow(nodes, ids)
        self._upload: Upload | None = None
        self._last_uses: dict[int, int] = {}  # For a node's index, that of the last node which may refer to it.

    def describe(self, indexes: list[int], end: int) -> Placement | None:
        """Describe the next request, whose tasks and groups are the nodes at ``indexes``. The one after it begins at
        the index ``end``.
        """
        if self._id is None:
            return None
        first_number, is_last = len(self._listed), end == len(self._nodes)
        if self._upload is None and (self._returning or not is_last) and current_outbox() is None:
            self._upload = Upload(to_bytes("id", self._app.client.new_ids(1)[0]))
            if not is_last:
                _check_shared_names(self._nodes)
                self._last_uses = _find_last_uses(self._nodes)
        positions = {
            index: position
            for position, index in enumerate(indexes)
            if self._nodes[index].role is not Role.MEMBER and index not in self._listed
        }
        self._listed.update(positions)
        parts = [[positions[index], int(_role_of(self._nodes[index]))] for index in sorted(positions)]
        owner = None if self._returning is None else [self._returning.id_bytes, self._returning.fence]
        # A group's node follows its members, so a later request extends each group whose node it has.
        exports = [position for position, index in enumerate(indexes) if self._last_uses.get(index, index) >= end]
        request = None if self._upload is None else PlanRequest(self._upload.id, self._upload.stored, exports)
        return Placement(WorkflowBatch(self._id, first_number, parts, is_last, owner), self._upload, request)

    def finish(self, outcomes: list[Submitted]) -> list[Submitted]:
        """Return the outcomes of all nodes, with the actual IDs in place of any that an upload has predicted."""
        upload = self._upload
        if upload is not None and upload.is_complete and self._returning is not None:
            self._returning.side_state.returned_plan = upload.id
        if upload is None or not upload.corrections:
            return outcomes
        corrected = list(outcomes)
        for index, id in enumerate(to_bytes("id", id) for id in self._ids):
            if (actual_id := upload.corrections.get(id)) is not None:
                corrected[index] = Submitted(actual_id, "created" if actual_id == id else "duplicate", None)
        return corrected


def _find_last_uses(nodes: Nodes) -> dict[int, int]:
    tasks = [(index, node) for index, node in enumerate(nodes) if isinstance(node, TaskNode)]
    last_uses = {parent: index for index, node in tasks for parent, _condition in list_dependencies(nodes, node)}
    if any(node.task.chosen.get("depends_on") for _index, node in tasks):  # It can name a call by its explicit ID.
        last_uses |= {index: len(nodes) for index, node in tasks if node.explicit_id}
    return last_uses


def _check_shared_names(nodes: Nodes) -> None:
    """Reject an ID or key that two different calls use. The broker compares only the calls of one request."""
    first_users: dict[tuple[str, object], TaskNode] = {}
    for node in nodes:
        if not isinstance(node, TaskNode) or not any(map(node.task.chosen.get, ("id", "idempotency_key", "unique"))):
            continue
        spec = node.own_spec()
        # Each type has its own debounce keys.
        unique_key = None if isinstance(spec.unique, Debounce) else getattr(spec.unique, "key", spec.unique)
        for option, name in (("id", spec.id), ("idempotency_key", spec.idempotency_key), ("unique", unique_key)):
            first = node if name is None else first_users.setdefault((option, name), node)
            if first is not node and (first.name != node.name or (option != "unique" and _differ(first, node))):
                raise Conflict(
                    f"cannot submit the workflow, because two different calls ({first.name} and {node.name}) have the "
                    f"{option} {name!r}. Give each call its own",
                    detail={"field": option},
                )


def _differ(first: TaskNode, second: TaskNode) -> bool:
    """Return whether two calls of one task have different arguments. A cipher's payloads never repeat."""
    payload = second.own_spec().payload
    if first.own_spec().payload == payload:
        return False
    return not is_randomized(second.task.definition.codec, *second.call.bind(), payload)


def _role_of(node: TaskNode | GroupNode) -> PartRole:
    if isinstance(node, GroupNode):
        return _GROUP_ROLES[node.failed]
    return PartRole.ERROR_HANDLER if node.role is Role.ERROR_HANDLER else PartRole.STEP
