"""Submits a workflow in one atomic request, or in several batches if it is too large.

The broker stores the batches of a large or returned workflow as a plan, and creates their tasks only after its commit
(``tq/statemachine/workflows/plans.py``). An outbox and a running task's group take each batch on its own.

Nodes are in dependency order, so each batch refers only to itself and to earlier batches. The broker imposes two rules:
a group can join another group only when it is created, and one request can add members to only one existing group. A
group is therefore created with its first member and stays open until its last member is sent. A batch ends where the
next node would extend a second existing group.

A group collects the results of its *members*. It only waits for its *intermediate* tasks, such as the earlier tasks of
a member's chain.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from tq import limits
from tq.attempt.outcomes import cluster_too_old
from tq.attempt.own_group import AttemptRef
from tq.calls import duplicates
from tq.calls.definition import TaskCall
from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.calls.nodes import GroupNode, Nodes, Role, TaskNode
from tq.calls.parts import PartList
from tq.client.ids import to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.groups import GroupSpec
from tq.client.operations.plans import RESENDS_MAX
from tq.client.operations.submits import find_rejection_cause
from tq.client.parent_task import Placement, Upload, WorkflowSpecs
from tq.client.specs import TaskSpec, encode
from tq.client.sync_client import Client
from tq.client.unknown_outcome import is_outcome_unknown
from tq.errors import Backpressure, BatchRefused, BrokerUnavailable, Conflict, InvalidRequest, TqError, Unsupported
from tq.util.running_task import CURRENT_CONTEXT
from tq.verdicts import Stopped

GROUP_OPEN_S: Final = 3_600
"""How long a partly submitted group waits for its next batch before the broker abandons it."""
BATCH_BYTES_MAX: Final = 8 * limits.MIB
PROMISES_SHOWN_MAX: Final = 5
Memberships = dict[int, tuple[int, bool]]
"""Maps a node's index to its group's index, and to whether it is an intermediate step instead of a member."""
DuplicateCheck = Callable[[Conflict, list[str]], Effects[bool]]
"""Takes a conflict and the IDs of the groups that the batch would create, and returns whether it was sent before."""


def submit_nodes(
    app: AppInterface,
    nodes: Nodes,
    ids: Sequence[str],
    submitting_task: AttemptRef | None = None,
    *,
    is_duplicate: DuplicateCheck | None = None,
) -> Effects[list[Submitted]]:
    """Submit a workflow's nodes (tasks and groups) in batches under the given IDs, and return the outcome of each.

    If a batch is rejected, raise the error of the task that caused the rejection.

    Args:
        submitting_task: A running task whose group the whole workflow joins, or None.
        is_duplicate: A check for whether a conflict only means that an earlier run submitted the same batch. A durable
            task passes it, because its replays submit again under the same IDs.
    """
    memberships = _find_memberships(nodes)
    created_groups: set[int] = set()
    callers_group = len(nodes)  # The submitting task's group is not a node, so it gets the index after the last node.
    if submitting_task is not None:
        memberships |= _join_group(nodes, callers_group)
        ids = [*ids, to_text(submitting_task[0])]  # The broker accepts a running task's ID in place of its group's ID.
        created_groups.add(callers_group)
    outcomes: list[Submitted] = []
    actual_ids = list(ids)  # Without a plan, a later batch must name the task to which a duplicate has resolved.
    # A workflow that joins a running task's group belongs to that group's workflow.
    parts = PartList(app, nodes, ids) if submitting_task is None else None
    while len(outcomes) < len(nodes):
        batch = _Batch(nodes, actual_ids, memberships, created_groups)
        batch.fill(start=len(outcomes))
        if parts is not None:
            batch.placement = parts.describe([*batch.specs, *batch.groups], batch.end)
        try:
            by = submitting_task if callers_group in batch.groups else None
            batch_outcomes = yield from _submit_persistently(app, batch, by)
        except (TqError, Stopped) as error:
            if is_duplicate is None:
                if submitting_task is not None and _may_be_partly_submitted(batch, error):
                    sent_indexes = {*range(batch.end), *created_groups, *batch.groups} - {callers_group}
                    yield from _cancel_partial_submission(app, nodes, ids, sent_indexes)
                raise
            if not (yield from batch.is_repeated(error, is_duplicate)):
                raise
            batch_outcomes = batch.as_duplicates()
        outcomes += [batch_outcomes[index] for index in batch.node_indexes]
        created_groups.update(batch.groups)
        for index in () if batch.is_last or batch.upload else batch.node_indexes:
            if outcomes[index].outcome == "duplicate":
                actual_ids[index] = outcomes[index].id
    if parts is not None:
        outcomes = parts.finish(outcomes)
    return outcomes


def _find_memberships(nodes: Nodes) -> Memberships:
    return {
        member: (index, is_step)
        for index, node in enumerate(nodes)
        if isinstance(node, GroupNode)
        for members, is_step in ((node.members, False), (node.steps, True))
        for member in members
    }


def _join_group(nodes: Nodes, group_index: int) -> Memberships:
    """Return memberships for the nodes that are not in a group yet. Only the chain's last node contributes a result."""
    last = max(index for index, node in enumerate(nodes) if node.role is Role.STEP)
    return {index: (group_index, index != last) for index, node in enumerate(nodes) if node.role is not Role.MEMBER}


def _submit_persistently(app: AppInterface, batch: _Batch, by: AttemptRef | None) -> Effects[dict[int, Submitted]]:
    """Send a batch. A returned workflow is a result, and so outlasts a short outage like the attempt's report."""
    resends_left = RESENDS_MAX
    while True:  # The client has already waited when it raises one of these errors, so no pause is needed.
        try:
            return (yield from batch.submit(app, by))
        except BrokerUnavailable:
            if not batch.is_returned or not resends_left:
                raise
            resends_left -= 1
        except Backpressure as error:
            if not error.detail.get("is_creating"):  # That creation advances with every log entry.
                raise


def _may_be_partly_submitted(batch: _Batch, error: TqError | Stopped) -> bool:
    """Return whether the broker may have a part of the workflow, after ``batch`` has failed with ``error``."""
    if not batch.is_first or isinstance(error, Stopped):  # An interrupted request may have reached the broker.
        return True
    # If the outcome is unknown although the broker has responded, it has rejected only a resent copy.
    return not batch.is_last and not isinstance(error, BrokerUnavailable) and is_outcome_unknown(error)


def _cancel_partial_submission(app: AppInterface, nodes: Nodes, ids: Sequence[str], indexes: set[int]) -> Effects[None]:
    """Cancel what a failed submission has added to a running task's group, so that a new one does not duplicate it.

    The nodes at ``indexes`` are cancelled, later ones first. Cancelling an earlier node could start one that depends
    on it.

    Group members are not listed, because cancelling a group cancels its members. Nodes with an explicit ID are not
    cancelled, because that ID may belong to a task or group that already existed.
    """
    to_cancel = [
        ids[index]
        for index in sorted(indexes, reverse=True)
        if nodes[index].role is not Role.MEMBER and not nodes[index].explicit_id
    ]
    with suppress(TqError):  # The caller reports the original error.
        yield from client_call(app, Client.cancel_many, to_cancel)


class _Batch:
    """Consecutive nodes that are submitted in one request."""

    def __init__(self, nodes: Nodes, ids: Sequence[str], memberships: Memberships, created_groups: set[int]) -> None:
        self._all_nodes = nodes
        self._ids = ids  # The ID of each node, by index.
        self._memberships = memberships  # The enclosing group of each node that has one.
        self._created_groups = created_groups  # The indexes of the groups that already exist on the broker.
        self._extended_group: int | None = None  # The existing group that this batch adds members to.
        self._payload_bytes = 0
        self.placement: Placement | None = None  # The batch's place in the workflow, if the broker should record it.
        self._has_taken_id = False  # Whether the broker has rejected a task because of an existing one with its ID.
        self.node_indexes: list[int] = []  # The nodes in this batch.
        self.specs: dict[int, TaskSpec] = {}  # The tasks in this batch, by node index.
        # The IDs of the members and intermediate tasks that this batch adds, by the group's node index.
        self.groups: dict[int, tuple[list[str], list[str]]] = {}

    @property
    def end(self) -> int:
        """The index after this batch's last node."""
        return self.node_indexes[-1] + 1

    @property
    def is_first(self) -> bool:
        return self.node_indexes[0] == 0

    @property
    def is_last(self) -> bool:
        return self.end == len(self._all_nodes)

    @property
    def upload(self) -> Upload | None:
        return self.placement and self.placement.upload

    @property
    def is_returned(self) -> bool:
        return self.placement is not None and self.placement.batch.owner is not None

    def fill(self, start: int) -> None:
        """Add as many nodes as fit, beginning at the index ``start``. The first one always fits."""
        for index in range(start, len(self._all_nodes)):
            if not self._try_add(index):
                break

    def _try_add(self, index: int) -> bool:
        """Add the node at ``index`` to this batch, or return False if it needs the next batch.

        The node is also listed in its enclosing groups, and this batch creates those that do not exist yet.
        """
        if len(self.specs) >= limits.BATCH_TASKS_MAX or self._payload_bytes >= BATCH_BYTES_MAX:
            return False
        node = self._all_nodes[index]
        spec = node.spec(self._all_nodes, self._ids, self._ids[index]) if isinstance(node, TaskNode) else None
        if spec is not None and self._would_exceed_request(spec):
            return False
        groups_to_join = [] if index in self._created_groups or index in self.groups else self._groups_to_join(index)
        outermost_group = groups_to_join[-1] if groups_to_join else None
        if outermost_group in self._created_groups:
            if self._extended_group not in (None, outermost_group):
                return False
            self._extended_group = outermost_group
        # List the node in its innermost group, that group in the next one, and so on.
        member = index
        for group_index in groups_to_join:
            member_ids, intermediate_ids = self.groups.setdefault(group_index, ([], []))
            _group, is_intermediate = self._memberships[member]
            (intermediate_ids if is_intermediate else member_ids).append(self._ids[member])
            member = group_index
        if spec is not None:
            self.specs[index] = spec
            self._payload_bytes += len(spec.payload)
        else:
            self.groups.setdefault(index, ([], []))
        self.node_indexes.append(index)
        return True

    def _would_exceed_request(self, spec: TaskSpec) -> bool:
        """Return whether the request would be too large with this task.

        There is no margin, because a replay must form the same batches as the release that began the submission.
        """
        if not self.specs or self._payload_bytes + len(spec.payload) < BATCH_BYTES_MAX:
            return False
        try:
            size = sum(len(encode(each, bytes(limits.ID_BYTES))) for each in [*self.specs.values(), spec])
        except InvalidRequest:  # The submission reports this error, and cancels the earlier batches.
            return False
        return size > limits.BATCH_BYTES_MAX

    def _groups_to_join(self, index: int) -> list[int]:
        """Return the indexes of the groups that enclose a node, innermost first.

        The list stops at the first group that already exists or is already in this batch. That group was already added
        to the groups around it, so they need no change.
        """
        groups: list[int] = []
        while index in self._memberships:
            # A membership starts with the index of the enclosing group.
            index = self._memberships[index][0]
            groups.append(index)
            if index in self._created_groups or index in self.groups:
                break
        return groups

    def submit(self, app: AppInterface, submitting_task: AttemptRef | None) -> Effects[dict[int, Submitted]]:
        """Send the batch, and return the outcomes by node index.

        ``submitting_task`` is the running task whose group this batch adds members to, or None.
        """
        try:
            return (yield from self._submit_specs(app, submitting_task, list(self.specs.values())))
        except Conflict:
            # The dependencies after a tolerant group differ if a client before 0.10.0 has submitted the same workflow.
            legacy = [self._task_node(index).to_legacy_spec(self._ids, spec) for index, spec in self.specs.items()]
            if legacy == list(self.specs.values()):
                raise
            with suppress(Conflict):
                return (yield from self._submit_specs(app, submitting_task, legacy))
            raise

    def _submit_specs(
        self, app: AppInterface, submitting_task: AttemptRef | None, specs: list[TaskSpec]
    ) -> Effects[dict[int, Submitted]]:
        def send(specs: list[TaskSpec]) -> Effects[list[Submitted]]:
            specs = WorkflowSpecs(specs, self.placement)
            if not self.groups:
                outcomes = yield from client_call(app, Client.submit_many, specs, atomic=True)
                return outcomes
            groups = [self._group_spec(index) for index in self.groups]
            response = yield from client_call(app, Client.submit_groups, specs, groups, by=submitting_task)
            return [*response.tasks, *response.groups]

        calls = [self._shared_call(index) for index in self.specs]
        is_alone = len(self._all_nodes) == 1 and not self.groups
        try:
            items = yield from duplicates.submit_batch(app, specs, calls, send, may_omit=is_alone)
        except BatchRefused as error:
            self._has_taken_id = any(
                item.outcome == "conflict" and item.raw_id == to_bytes("id", self._ids[index])
                for index, item in zip(self.specs, error.items, strict=False)
            )
            raise self._rejection_cause(error) from error
        except Unsupported as error:
            if self.upload is None or CURRENT_CONTEXT.get(None) is None:
                raise
            raise cluster_too_old() from error
        return dict(zip([*self.specs, *self.groups], items, strict=True))

    def is_repeated(self, error: TqError | Stopped, is_duplicate: DuplicateCheck) -> Effects[bool]:
        """Return whether ``error`` only means that an earlier run of the durable task has submitted this batch."""
        # A conflict with another task's key proves nothing about this batch, even if that task is in the workflow.
        if not isinstance(error, Conflict) or ("id" in error.detail and not self._has_taken_id):
            return False
        new_group_ids = [self._ids[index] for index in self.groups if index not in self._created_groups]
        return (yield from is_duplicate(error, new_group_ids))

    def as_duplicates(self) -> dict[int, Submitted]:
        """Return the outcomes, by node index, of a batch that was submitted before."""
        return {index: Submitted(to_bytes("id", self._ids[index]), "duplicate", None) for index in self.node_indexes}

    def _shared_call(self, index: int) -> TaskCall | None:
        """Return a node's call if another caller may have submitted it, under the same ID or idempotency key."""
        node = self._task_node(index)
        return node.call if node.task.chosen.get("id") or self.specs[index].idempotency_key else None

    def _task_node(self, index: int) -> TaskNode:
        node = self._all_nodes[index]
        assert isinstance(node, TaskNode)
        return node

    def _group_spec(self, index: int) -> GroupSpec:
        """Build the ``GroupSpec`` that adds this batch's members to the group at node ``index``.

        The group stays open if more batches follow. Only a new group is given a name.
        """
        member_ids, intermediate_ids = self.groups[index]
        is_callers_group = index == len(self._all_nodes)
        name = None if is_callers_group or index in self._created_groups else self._all_nodes[index].name
        # A group's node follows all its members, so the batch that contains the node completes the group.
        is_complete = is_callers_group or index in self.node_indexes
        return GroupSpec(self._ids[index], member_ids, name, intermediate_ids, None if is_complete else GROUP_OPEN_S)

    def _rejection_cause(self, rejection: BatchRefused) -> TqError:
        """Return the error of the node that caused the batch to be rejected, with that node's name added."""
        position = find_rejection_cause(rejection.items)
        index = [*self.specs, *self.groups][position]  # The response lists the tasks first, and then the groups.
        error: TqError = rejection.items[position].error
        if index < len(self._all_nodes):  # Otherwise it is the submitting task's group, which has no node.
            error.message = (
                f"cannot submit the workflow because {self._all_nodes[index].name} was rejected: {error.message}"
            )
            if isinstance(error, Conflict) and index in self.groups:
                error.message += self._shared_promise_advice(index) or self._size_advice()
            error.args = (error.message,)
        return error

    def _size_advice(self) -> str:
        """Explain a group's conflict if the workflow is sent in parts, which the broker cannot match with a group."""
        if len(self.specs) == sum(isinstance(node, TaskNode) for node in self._all_nodes):
            return ""
        return (
            f". A workflow of more than {limits.BATCH_TASKS_MAX:,} tasks or 8 MiB cannot be repeated, even with the "
            "same keys in its calls. Give the whole workflow an `idempotency_key`, or submit the calls separately "
            "and wait with `as_completed`"
        )

    def _shared_promise_advice(self, group_index: int) -> str:
        """Explain a group's conflict if some of its members are promises with keys, or else return an empty string."""
        members = [
            self._all_nodes[index] for index in self.specs if self._memberships.get(index, (None,))[0] == group_index
        ]
        promises = [
            f"{node.name} (key {node.promise_key!r})"
            for node in members
            if isinstance(node, TaskNode) and node.promise_key is not None
        ]
        if not promises:
            return ""
        return (
            ". A promise can belong to only one group, "
            f"and this group contains {', '.join(promises[:PROMISES_SHOWN_MAX])}. "
            "Wait for a shared promise outside the group, or use the same members in the same order."
        )
