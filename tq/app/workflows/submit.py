"""Submits a workflow in one atomic request, or in several batches if it is too large.

Nodes are in dependency order, so each batch refers only to itself and to earlier batches. The broker imposes two rules:
a group can join another group only when it is created, and one request can add members to only one existing group. A
group is therefore created with its first member and stays open until its last member is sent. A batch ends where the
next node would extend a second existing group.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from tq import limits
from tq.app.durable.step_keys import group_key, task_key
from tq.app.effects import Effects, client_call
from tq.app.workflows.nodes import GroupNode, Nodes, Role, TaskNode
from tq.client.ids import to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.groups import GroupSpec
from tq.client.operations.outbox import current_outbox
from tq.client.operations.submits import find_rejection_cause
from tq.client.specs import TaskSpec
from tq.errors import BatchRefused, Conflict, TqError
from tq.verdicts import Stopped
from tq.worker.attempts.own_group import AttemptRef

if TYPE_CHECKING:
    from tq.app.app import App

GROUP_OPEN_S: Final = 3_600
"""How long a partly submitted group waits for its next batch before the broker abandons it."""
BATCH_BYTES_MAX: Final = 8 * limits.MIB
Memberships = dict[int, tuple[int, bool]]
"""Maps a node's index to its group's index, and to whether it is an intermediate step instead of a member."""
DuplicateCheck = Callable[[Conflict, list[str]], Effects[bool]]
"""Takes a conflict and the IDs of the groups that the batch would create, and returns whether it was sent before."""


def submit_nodes(
    app: App,
    nodes: Nodes,
    ids: Sequence[str],
    by: AttemptRef | None = None,
    *,
    keys: list[bytes] | None = None,
    is_duplicate: DuplicateCheck | None = None,
) -> Effects[list[Submitted]]:
    """Submit a workflow's nodes under the given IDs, and return the outcome of each.

    If a batch is rejected, raise the error of the task that caused the rejection.

    Args:
        by: A running task whose group the whole workflow joins.
        keys: A list to which each node's step key is appended.
        is_duplicate: A check for whether a conflict only means that an earlier run submitted the same batch. A durable
            task passes it, because its replays submit again under the same IDs. If it is None and a batch fails, the
            earlier batches are cancelled.
    """
    memberships = {
        member: (index, is_step)
        for index, node in enumerate(nodes)
        if isinstance(node, GroupNode)
        for members, is_step in ((node.members, False), (node.steps, True))
        for member in members
    }
    created_groups: set[int] = set()
    # The index after the last node stands for the group of the submitting task, `by`.
    own_group = len(nodes)
    if by is not None:
        last = max(index for index, node in enumerate(nodes) if node.role is Role.STEP)
        memberships |= {
            index: (own_group, index != last) for index, node in enumerate(nodes) if node.role is not Role.MEMBER
        }
        ids = [*ids, to_text(by[0])]  # The broker accepts a running task's ID in place of its group's ID.
        created_groups.add(own_group)
    outcomes: list[Submitted] = []
    while len(outcomes) < own_group:
        batch = _Batch(nodes, ids, memberships, created_groups, keys)
        while len(outcomes) + len(batch) < own_group and batch.try_add(len(outcomes) + len(batch)):
            pass
        try:
            batch_outcomes = yield from batch.submit(app, by if own_group in batch.groups else None)
        except (TqError, Stopped) as error:
            if is_duplicate is None:
                # In an outbox, ``all_or_nothing`` discards the earlier parts.
                if (outcomes or isinstance(error, Stopped)) and current_outbox() is None:
                    yield from _cancel_partial_submission(
                        app,
                        nodes,
                        ids,
                        {*range(len(outcomes) + len(batch)), *created_groups, *batch.groups} - {own_group},
                    )
                raise
            new_group_ids = [ids[index] for index in batch.groups if index not in created_groups]
            if not isinstance(error, Conflict) or not (yield from is_duplicate(error, new_group_ids)):
                raise
            batch_outcomes = {
                index: Submitted(to_bytes("id", ids[index]), "duplicate", None) for index in batch.node_indexes
            }
        outcomes += [batch_outcomes[index] for index in batch.node_indexes]
        created_groups.update(batch.groups)
    return outcomes


def _cancel_partial_submission(app: App, nodes: Nodes, ids: Sequence[str], indexes: set[int]) -> Effects[None]:
    """Cancel the submitted part of a workflow whose submission failed, so that a new submission does not duplicate it.

    Later nodes are cancelled first. Otherwise, cancelling an earlier node could start a node that depends on it.

    Group members are not listed, because cancelling a group cancels its members. Tasks with an ID that the user chose
    are not cancelled, because that ID may belong to a task that already existed.
    """
    to_cancel = [
        ids[index]
        for index in sorted(indexes, reverse=True)
        if nodes[index].role is not Role.MEMBER
        and not (isinstance(node := nodes[index], TaskNode) and node.task.chosen.get("id"))
    ]
    try:
        yield client_call(app, "cancel_many", to_cancel)
    except TqError:  # The caller reports the original error.
        return


class _Batch:
    """Consecutive nodes that are submitted in one request."""

    def __init__(
        self,
        nodes: Nodes,
        ids: Sequence[str],
        memberships: Memberships,
        created_groups: set[int],
        keys: list[bytes] | None,
    ) -> None:
        self._all_nodes = nodes
        self._ids = ids
        self._memberships = memberships
        self._created_groups = created_groups
        self._keys = keys
        self._extended_group: int | None = None  # The existing group that this batch adds members to.
        self._payload_bytes = 0
        self.node_indexes: list[int] = []
        self.specs: dict[int, TaskSpec] = {}
        self.groups: dict[int, tuple[list[str], list[str]]] = {}  # The member IDs and step IDs of each group.

    def __len__(self) -> int:
        return len(self.node_indexes)

    def try_add(self, index: int) -> bool:
        """Add the workflow node at ``index`` to this batch, or return False if it must go into the next batch.

        A batch ends at its size limits, or where it would add members to a second existing group, which the broker does
        not allow in one request. The node is also listed in its enclosing groups, and those that do not exist yet are
        created by this batch.
        """
        if len(self.specs) >= limits.BATCH_TASKS_MAX or self._payload_bytes >= BATCH_BYTES_MAX:
            return False
        node = self._all_nodes[index]
        groups_to_join = [] if index in self._created_groups or index in self.groups else self._groups_to_join(index)
        if groups_to_join and groups_to_join[-1] in self._created_groups:
            if self._extended_group not in (None, groups_to_join[-1]):
                return False
            self._extended_group = groups_to_join[-1]
        member = index
        for group_index in groups_to_join:
            # The membership's `is_step` flag selects the list: 0 for members, 1 for intermediate steps of a chain.
            self.groups.setdefault(group_index, ([], []))[self._memberships[member][1]].append(self._ids[member])
            member = group_index
        if isinstance(node, TaskNode):
            spec = self.specs[index] = node.spec(self._ids, self._ids[index])
            self._payload_bytes += len(spec.payload)
            if self._keys is not None:
                self._keys.append(task_key(spec.type, spec.payload, str(node.after or "")))
        else:
            self.groups.setdefault(index, ([], []))
            if self._keys is not None:
                self._keys.append(group_key(node.name))
        self.node_indexes.append(index)
        return True

    def _groups_to_join(self, index: int) -> list[int]:
        """Return the indexes of the groups that enclose a node, innermost first.

        The list stops at the first group that already exists or is already in this batch. That group was already added
        to the groups around it, so they need no change.
        """
        groups: list[int] = []
        while index in self._memberships:
            index = self._memberships[index][0]
            groups.append(index)
            if index in self._created_groups or index in self.groups:
                break
        return groups

    def submit(self, app: App, by: AttemptRef | None) -> Effects[dict[int, Submitted]]:
        """Send the batch, and return the outcomes by node index."""
        specs = list(self.specs.values())
        try:
            if not self.groups:
                return dict(zip(self.specs, (yield client_call(app, "submit_many", specs, atomic=True)), strict=True))
            response = yield client_call(
                app, "submit_groups", specs, [self._group_spec(index) for index in self.groups], by=by
            )
        except BatchRefused as error:
            raise self._rejection_cause(error) from error
        return dict(zip([*self.specs, *self.groups], [*response.tasks, *response.groups], strict=True))

    def _group_spec(self, index: int) -> GroupSpec:
        """Build the ``GroupSpec`` that adds this batch's members to a group, which stays open if more batches follow.

        The index just past the last node stands for the submitting task's own group. Only a new group is given a name.
        """
        members, steps = self.groups[index]
        is_callers_group = index == len(self._all_nodes)
        name = None if is_callers_group or index in self._created_groups else self._all_nodes[index].name
        is_complete = is_callers_group or index in self.node_indexes
        return GroupSpec(self._ids[index], members, name, steps, None if is_complete else GROUP_OPEN_S)

    def _rejection_cause(self, rejection: BatchRefused) -> TqError:
        """Return the error of the node that caused the batch to be rejected, with that node's name added."""
        position = find_rejection_cause(rejection.items)
        index = [*self.specs, *self.groups][position]
        error: TqError = rejection.items[position].error
        if index < len(self._all_nodes):
            error.message = (
                f"cannot submit the workflow because {self._all_nodes[index].name} was rejected: {error.message}"
            )
            error.args = (error.message,)
        return error
