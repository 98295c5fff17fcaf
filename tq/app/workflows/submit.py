"""How a workflow is submitted: by one request, which does all or nothing, or by as many as it takes.

Its nodes stand in order of dependence, so a part needs only what was sent before. The broker lets a group join another
one only when it is made, and adds members to one group a request. So a group is made with its first member, and is open
until it is sent whole; and a part ends where the next node would go to another group that is there.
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
"""A group that is sent in parts is given up if the next one does not come for so long."""
BATCH_BYTES_MAX: Final = 8 * limits.MIB
Memberships = dict[int, tuple[int, bool]]
"""Of members: the group, and whether they are steps of it."""
DuplicateCheck = Callable[[Conflict, list[str]], Effects[bool]]
"""Gets also the groups that the part would make."""


def submit_nodes(
    app: App,
    nodes: Nodes,
    ids: Sequence[str],
    by: AttemptRef | None = None,
    *,
    keys: list[bytes] | None = None,
    is_duplicate: DuplicateCheck | None = None,
) -> Effects[list[Submitted]]:
    """Answers what became of each. by: all of it joins the group that this task is in. keys: gets what each node is
    known by. is_in: for who submits it under the same ids until all is in: whether a part that is refused is there
    already. Raises the error of the task that is to blame."""
    homes = {
        member: (number, is_step)
        for number, node in enumerate(nodes)
        if isinstance(node, GroupNode)
        for members, is_step in ((node.members, False), (node.steps, True))
        for member in members
    }
    made: set[int] = set()
    own = len(nodes)
    if by is not None:
        last = max(number for number, node in enumerate(nodes) if node.role is Role.STEP)
        homes |= {number: (own, number != last) for number, node in enumerate(nodes) if node.role is not Role.MEMBER}
        ids = [*ids, to_text(by[0])]  # stands for its group
        made.add(own)
    done: list[Submitted] = []
    while len(done) < own:
        part = _Batch(nodes, ids, homes, made, keys)
        while len(done) + len(part) < own and part.try_add(len(done) + len(part)):
            pass
        try:
            found = yield from part.submit(app, by if own in part.groups else None)
        except (TqError, Stopped) as error:
            if is_duplicate is None:
                # In an outbox, ``all_or_nothing`` discards the earlier parts.
                if (done or isinstance(error, Stopped)) and current_outbox() is None:
                    yield from _cancel_partial_submission(
                        app, nodes, ids, {*range(len(done) + len(part)), *made, *part.groups} - {own}
                    )
                raise
            new = [ids[number] for number in part.groups if number not in made]
            if not isinstance(error, Conflict) or not (yield from is_duplicate(error, new)):
                raise
            found = {number: Submitted(to_bytes("id", ids[number]), "duplicate", None) for number in part.node_indexes}
        done += [found[number] for number in part.node_indexes]
        made.update(part.groups)
    return done


def _cancel_partial_submission(app: App, nodes: Nodes, ids: Sequence[str], numbers: set[int]) -> Effects[None]:
    """Cancel what is in, or may be: who is told of an error submits all of it again. The last ones first, so that none
    begins because of another; members go with their group. An id that the user gave may be of an older task."""
    mine = [
        ids[number]
        for number in sorted(numbers, reverse=True)
        if nodes[number].role is not Role.MEMBER
        and not (isinstance(node := nodes[number], TaskNode) and node.task.chosen.get("id"))
    ]
    try:
        yield client_call(app, "cancel_many", mine)
    except TqError:  # the first error is the one to tell
        return


class _Batch:
    """Some nodes in a row. made: groups that are there."""

    def __init__(
        self, nodes: Nodes, ids: Sequence[str], homes: Memberships, made: set[int], keys: list[bytes] | None
    ) -> None:
        self._all_nodes = nodes
        self._ids = ids
        self._memberships = homes
        self._created_groups = made
        self._keys = keys
        self._extended_group: int | None = None  # the one that was there and gets members
        self._payload_bytes = 0
        self.node_indexes: list[int] = []
        self.specs: dict[int, TaskSpec] = {}
        self.groups: dict[int, tuple[list[str], list[str]]] = {}  # members and steps

    def __len__(self) -> int:
        return len(self.node_indexes)

    def try_add(self, number: int) -> bool:
        """False: it has to go into the next one."""
        if len(self.specs) >= limits.BATCH_TASKS_MAX or self._payload_bytes >= BATCH_BYTES_MAX:
            return False
        node = self._all_nodes[number]
        joins = [] if number in self._created_groups or number in self.groups else self._groups_to_join(number)
        if joins and joins[-1] in self._created_groups:
            if self._extended_group not in (None, joins[-1]):
                return False
            self._extended_group = joins[-1]
        member = number
        for home in joins:
            self.groups.setdefault(home, ([], []))[self._memberships[member][1]].append(self._ids[member])
            member = home
        if isinstance(node, TaskNode):
            spec = self.specs[number] = node.spec(self._ids, self._ids[number])
            self._payload_bytes += len(spec.payload)
            if self._keys is not None:
                self._keys.append(task_key(spec.type, spec.payload, str(node.after or "")))
        else:
            self.groups.setdefault(number, ([], []))
            if self._keys is not None:
                self._keys.append(group_key(node.name))
        self.node_indexes.append(number)
        return True

    def _groups_to_join(self, number: int) -> list[int]:
        """The group that it joins, those that are made for that, and the one that they join."""
        joins: list[int] = []
        while number in self._memberships:
            number = self._memberships[number][0]
            joins.append(number)
            if number in self._created_groups or number in self.groups:
                break
        return joins

    def submit(self, app: App, by: AttemptRef | None) -> Effects[dict[int, Submitted]]:
        specs = list(self.specs.values())
        try:
            if not self.groups:
                return dict(zip(self.specs, (yield client_call(app, "submit_many", specs, atomic=True)), strict=True))
            answer = yield client_call(
                app, "submit_groups", specs, [self._group_spec(number) for number in self.groups], by=by
            )
        except BatchRefused as error:
            raise self._rejection_cause(error) from error
        return dict(zip([*self.specs, *self.groups], [*answer.tasks, *answer.groups], strict=True))

    def _group_spec(self, number: int) -> GroupSpec:
        members, steps = self.groups[number]
        is_own = number == len(self._all_nodes)
        name = None if is_own or number in self._created_groups else self._all_nodes[number].name
        is_whole = is_own or number in self.node_indexes
        return GroupSpec(self._ids[number], members, name, steps, None if is_whole else GROUP_OPEN_S)

    def _rejection_cause(self, refused: BatchRefused) -> TqError:
        """Of the one that is to blame."""
        place = find_rejection_cause(refused.items)
        number = [*self.specs, *self.groups][place]
        error: TqError = refused.items[place].error
        if number < len(self._all_nodes):
            error.message = (
                f"cannot submit the workflow because {self._all_nodes[number].name} was rejected: {error.message}"
            )
            error.args = (error.message,)
        return error
