"""SUBMIT_GROUPS: who joins which group, judged before anything is written.

A member is a task or a group of the same submission. If it was a duplicate, the one that was there before is meant:
that is in the group already, or joins it. So a submission may be sent again; and a group whose members all stand in
another one of the same name is that one. A call that means what another call of the group means has a place of its own.

Nothing may wait for itself. Within a submission cycles are looked for (``graph.py``). What joins a group that was there
before may, all the way up, only depend on earlier members of it, on what one of these depends on, and on what can never
wait for it: tasks that completed or depend on nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sized
from typing import Any, NamedTuple

from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound, TqError, to_wire
from tq.model import cbor
from tq.model.enums import EventKind, State, SubmitOutcome
from tq.model.task_spec import Spec, check_name
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.id_resolution import IdResolver
from tq.statemachine.tasks.task import Membership, Task
from tq.statemachine.tasks.transitions import load, must_load, save
from tq.statemachine.workflows import dependency_edges, group
from tq.statemachine.workflows.deadlocks import VISITS_MAX, DeadlockDetector
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table

SubmitItem = Any  # SubmitItem, see answers.py


class GroupRequest(NamedTuple):
    id: bytes
    name: str | None
    open_ms: int | None
    members: list[bytes]
    steps: list[bytes]

    @property
    def all_ids(self) -> list[bytes]:
        return [*self.members, *self.steps]


class GroupPlan(NamedTuple):
    """What a group gets. ``group``: None: it is new. ``new``: who joins, and whether as a step. ``calls``: those that
    get a place, and what each means. ``height``: of groups in each other."""

    request: GroupRequest
    group: Group | None
    new_members: dict[bytes, bool]
    calls: dict[bytes, bytes]
    queues: set[str]
    height: int


class GroupSubmission:
    """Of one submission. ``items``: what is answered of each group. ``made``: the tasks that the submission creates; it
    and ``references`` are filled by whoever judges the tasks."""

    def __init__(
        self,
        entry: ApplyContext,
        rows: list[list[Any]],
        by: list[Any] | None,
        specs: Mapping[bytes, Spec],
        made: Mapping[bytes, tuple[Spec, bytes, State]],
        references: IdResolver,
    ) -> None:
        self._entry = entry
        self._adding_lease = by
        self._specs = specs
        self._created = made
        self._resolver = references
        self._plans: dict[bytes, GroupPlan] = {}  # inner ones first
        self._planned_groups: dict[bytes, bytes] = {}  # of who joins a group: which
        self._extended_group: bytes | None = None  # the group that was there before and gets members
        self._positions: dict[bytes, int] = {}
        self._keeps_aliases = entry.state_format >= WORKFLOW_RULES_FORMAT  # to each call
        self.items: list[SubmitItem] = [None] * len(rows)
        self.indirect_rejections: set[int] = set()  # places of what was refused only because of others
        self.requests: dict[bytes, GroupRequest] = {}
        named: set[bytes] = set()
        for place, row in enumerate(rows):
            wanted = GroupRequest(*row)
            if by is not None and wanted.id == by[0]:
                home = self._group_of(by[0])
                if home is None:
                    self.items[place] = _rejection_item(
                        InvalidState(f"task {by[0].hex()} cannot add members to its group: it is not in a group")
                    )
                    continue
                wanted = wanted._replace(id=home)
            twice = not named.isdisjoint(wanted.all_ids) or len(set(wanted.all_ids)) < len(wanted.all_ids)
            named.update(wanted.all_ids)
            if wanted.id in specs or wanted.id in self.requests:
                self.items[place] = _rejection_item(
                    InvalidRequest(f"the ID {wanted.id.hex()} is used by more than one task or group in this request")
                )
            elif twice:
                self.items[place] = _rejection_item(
                    InvalidRequest(
                        "this request lists a task or group as a member twice. Each can belong to only one group"
                    )
                )
            else:
                self.requests[wanted.id] = wanted
                self._positions[wanted.id] = place

    @property
    def is_rejected(self) -> bool:
        return any(item[3] is not None for item in self.items)

    def is_new(self, id: bytes) -> bool:
        """A group that was judged, and is made by this submission."""
        joining = self._plans.get(id)
        return joining is not None and joining.group is None

    def reject(self, id: bytes, error: TqError) -> None:
        self.items[self._positions[id]] = _rejection_item(error)
        self._resolver.reject(id, error.message)

    def validate(self, id: bytes) -> None:
        """All that it names were judged."""
        refused = self._resolver.find_rejection(self.requests[id].all_ids)
        if refused is not None:
            self._resolver.reject_because_of(id, refused)
            self.reject(id, InvalidRequest(f"group member {refused[0].hex()} was rejected: {refused[1]}"))
            self.indirect_rejections.add(self._positions[id])
            return
        try:
            outcome, state, meant = self._plan(self.requests[id])
        except TqError as error:
            self.reject(id, error)
        else:
            self.items[self._positions[id]] = [int(outcome), int(state), meant, None]
            self._resolver.accept(id, meant)

    # ---- judging. Raises TqError -------------------------------------------------------------------------

    def _plan(self, wanted: GroupRequest) -> tuple[SubmitOutcome, State, bytes]:
        entry, id = self._entry, wanted.id
        meant = {
            named: self._resolve_member(named) for named in wanted.all_ids
        }  # who is refused is said before whose id is taken
        found = group.load(entry, id)
        if found is None:
            gone = entry.txn.get(Table.TOMBSTONES, id)
            if gone is not None:
                return self._check_tombstone(wanted, meant, *cbor.loads(gone)[:2])
            if entry.txn.get(Table.TASKS, id) is not None:
                raise Conflict(f"cannot create group {id.hex()}: a task already has this ID")
            if wanted.name is None:
                raise NotFound(f"there is no group {id.hex()}", detail={"purged": False})
            check_name("groups.name", wanted.name)
        elif wanted.name not in (None, found.name):
            raise Conflict(f"cannot create group {id.hex()}: the group {found.name!r} already has this ID")
        steps = set(wanted.steps)
        new: dict[bytes, bool] = {}
        known: set[bytes] = set()  # calls that mean a member which was there before
        homes: set[bytes] = set()
        queues: set[str] = set()
        for named, one in meant.items():
            home = self._check_membership(one, named, found)
            if home is None:
                new.setdefault(one, named in steps)
                inner = self._plans.get(one)
                queues |= {self._specs[named].queue} if inner is None else inner.queues
            elif home != id:
                homes.add(home)
            else:
                known.add(named)
        if homes:
            return self._match_existing_group(wanted, meant, homes, new)
        has_others = self._keeps_aliases and found is not None and self._has_new_aliases(found, wanted, new)
        calls = {named: one for named, one in meant.items() if named not in known or (has_others and named != one)}
        if calls and found is not None:
            self._check_addition(found, new)
        height = 1 + max([self._plans[inner].height for inner in new if inner in self._plans], default=0)
        self._check_limits(found, calls if self._keeps_aliases else new, queues, height)
        self._plans[id] = GroupPlan(wanted, found, new, calls, queues, height)
        self._planned_groups |= dict.fromkeys(new, id)
        return (
            (SubmitOutcome.CREATED, State.RUNNING, id) if found is None else (SubmitOutcome.DUPLICATE, found.state, id)
        )

    def _has_new_aliases(self, found: Group, wanted: GroupRequest, new: Mapping[bytes, bool]) -> bool:
        """Calls that mean members of the group are others than those that made them, and not the same ones, sent
        again."""
        return wanted.name is None and (
            bool(new) or not group.has_row_for(self._entry.txn, found.id, set(wanted.all_ids))
        )

    def _resolve_member(self, named: bytes) -> bytes:
        meant = self._resolver.get(named)
        if meant is None:
            raise InvalidRequest(
                f"group member {named.hex()} must be a task or group that is submitted in the same request"
            )
        heir = self._resolver.resolve(named)
        return meant if heir == meant or self._group_of(meant) is not None else heir

    def _check_tombstone(
        self, wanted: GroupRequest, meant: dict[bytes, bytes], content: bytes, state: int
    ) -> tuple[SubmitOutcome, State, bytes]:
        """Its tombstone: it was sent again, or the id is used for something else."""
        is_other = (
            content != group.content_hash(wanted.name) if wanted.name is not None else not group.is_group_hash(content)
        )
        if is_other or any(one in self._created or self.is_new(one) for one in meant.values()):
            raise Conflict(f"cannot submit group {wanted.id.hex()}: its ID belongs to a task or group that was purged")
        return SubmitOutcome.DUPLICATE, State(state), wanted.id

    def _check_membership(self, id: bytes, named: bytes, found: Group | None) -> bytes | None:
        """The group in which it is, or was; None: it may join one."""
        if id in self._planned_groups:
            return self._planned_groups[id]
        if id in self._created or self.is_new(id):
            return None
        task = load(self._entry, id)
        inner = group.load(self._entry, id) if task is None else None
        member = task.member if task is not None else inner.member if inner is not None else None
        if member is not None:
            return member.group
        if task is not None and self._entry.queues.name_of(task.queue) == self._specs[named].queue:
            if found is None or _can_never_wait(task):
                return None
            raise Conflict(
                f"group member {named.hex()} duplicates an existing task that has dependencies. Such a task can join "
                "only a new group"
            )
        if inner is not None:
            raise Conflict(
                f"group member {named.hex()} is an existing group. A group can be nested only when it is created"
            )
        if task is not None:
            raise Conflict(f"group member {named.hex()} duplicates an existing task in a different queue")
        if found is not None:
            return found.id
        raise Conflict(f"group member {named.hex()} duplicates a task that was purged")

    def _match_existing_group(
        self, wanted: GroupRequest, meant: dict[bytes, bytes], homes: set[bytes], new: dict[bytes, bool]
    ) -> tuple[SubmitOutcome, State, bytes]:
        """Its members are in another one. If all of them are, and that has no more,
        it was sent again with other ids."""
        found = group.load(self._entry, min(homes))
        if (
            found is None
            or len(homes) > 1
            or new
            or found.name != wanted.name
            or found.member_rows != len(set(meant.values()))
        ):
            raise Conflict(
                f"cannot submit group {wanted.id.hex()}: some of its members already belong to another group"
            )
        return SubmitOutcome.DUPLICATE, found.state, found.id

    def _check_addition(self, found: Group, new: Iterable[bytes]) -> None:
        id = found.id.hex()
        if self._extended_group not in (None, found.id):
            raise InvalidRequest(
                "a request can add members to only one existing group. Send one request for each group"
            )
        self._extended_group = found.id
        if found.is_cancelled:
            raise InvalidState(f"cannot add members to group {id}: it was cancelled")
        if self._adding_lease is not None and not self._is_adder_running():
            raise InvalidState(
                f"cannot add members to group {id}: the attempt that is adding them is no longer running"
            )
        if not found.open_ms and not self._is_adder_inside(found):
            raise InvalidState(
                f"cannot add members to group {id}: it is closed, so only its own running tasks can add members"
            )
        self._check_order_keys(found.id, new)
        waiting = self._find_risky_dependency(found.id, new)
        if waiting is not None:
            raise InvalidRequest(
                f"cannot add a member to group {id}: it depends on {waiting.hex()}, which may be waiting for the group. "
                "That could cause a deadlock",
                detail={"field": "depends_on"},
            )

    def _check_order_keys(self, id: bytes, new: Iterable[bytes]) -> None:
        specs = [self._created[one][0] for one in new if one in self._created]
        with_turns = [spec for spec in specs if spec.order_key is not None]
        around = DeadlockDetector(self._entry.txn, id) if with_turns else None
        for spec in with_turns:
            assert around is not None
            holder = around.find_holder(self._entry.queues.numbers.get(spec.queue), spec.order_key)
            if holder is not None:
                raise InvalidRequest(
                    f"cannot add a member with order key {spec.order_key!r} to group {id.hex()}: task {holder.hex()} holds "
                    "that key until the group finishes, which would cause a deadlock. Remove the member's `order_key`"
                )

    def _group_of(self, id: bytes) -> bytes | None:
        task = load(self._entry, id)
        return None if task is None or task.member is None else task.member.group

    def _is_adder_running(self) -> bool:
        task = None if self._adding_lease is None else load(self._entry, self._adding_lease[0])
        return (
            task is not None
            and task.state is State.RUNNING
            and self._adding_lease is not None
            and task.fence == self._adding_lease[1]
        )

    def _is_adder_inside(self, found: Group) -> bool:
        """Who adds is a task of the group, or of one in it."""
        home = None if self._adding_lease is None else self._group_of(self._adding_lease[0])
        return home is not None and _is_within(self._entry, home, found.id)

    def _find_risky_dependency(self, id: bytes, new: Iterable[bytes]) -> bytes | None:
        """The first on the way up from ``new`` that was there before, and may wait for the group."""
        seen: set[bytes] = set()
        left = list(new)
        while left:
            here = left.pop()
            if here in seen:
                continue
            seen.add(here)
            if here in self._created:
                left += [parent for parent, _on in self._created[here][0].depends_on]
            elif self.is_new(here):
                left += self._plans[here].new_members
            elif self._may_wait_for_group(id, here) and not self._has_member_waiting_for(id, here):
                return here
        return None

    def _may_wait_for_group(self, id: bytes, here: bytes) -> bool:
        task = load(self._entry, here)
        if task is None:
            return group.state_of(self._entry.txn, here) not in (None, State.COMPLETED)
        return not _can_never_wait(task) and (task.member is None or task.member.group != id)

    def _has_member_waiting_for(self, id: bytes, here: bytes) -> bool:
        """One of its members does: so to have another one do so closes no circle."""
        return any(
            child.member is not None and _is_within(self._entry, child.member.group, id)
            for child in dependency_edges.iter_children(self._entry.txn, here, VISITS_MAX)
        )

    def _check_limits(self, found: Group | None, new: Sized, queues: set[str], height: int) -> None:
        if (0 if found is None else sum(found.counts) + found.placeholder_rows) + len(new) > limits.GROUP_MEMBERS_MAX:
            raise InvalidRequest(
                f"a group can have at most {limits.GROUP_MEMBERS_MAX:,} members. Split it into several groups"
            )
        if height + (0 if found is None else found.depth) > limits.GROUP_DEPTH_MAX:
            raise InvalidRequest(f"groups can be nested at most {limits.GROUP_DEPTH_MAX} levels deep")
        around = [] if found is None else _with_ancestors(self._entry, found)
        if (
            any(len(queues.union(outer.queues)) > limits.GROUP_QUEUES_MAX for outer in around)
            or len(queues) > limits.GROUP_QUEUES_MAX
        ):
            raise InvalidRequest(f"a group's members can use at most {limits.GROUP_QUEUES_MAX} different queues")

    # ---- writing -----------------------------------------------------------------------------------------

    def create(self) -> dict[bytes, Membership]:
        """The groups. Returns what the tasks that will be made are in them."""
        entry = self._entry
        members: dict[bytes, Membership] = {}
        calls: dict[bytes, bytes] = {}
        for id, joining in reversed(self._plans.items()):  # outer ones first
            found = joining.group
            if found is None:
                found = self._create_group(joining.request, members.pop(id, None))
            elif joining.request.open_ms is None and not self._is_adder_inside(found):
                group.close(entry, found)
            if (
                joining.request.open_ms is not None and found.open_ms
            ):  # to name an open one again keeps it open for longer
                found.open_ms = joining.request.open_ms
                group.set_timer(entry, found, found.open_ms)
            steps = set(joining.request.steps)
            for named, one in joining.calls.items():
                if one in joining.new_members and one not in members:
                    place = keys.POSITION.pack(*entry.next_position())
                    members[one] = Membership(id, place, joining.new_members[one], group.UNCOUNTED)
                    calls[one] = b"" if named == one else named
                elif self._keeps_aliases:
                    group.add_alias(entry, found, one, named, is_step=named in steps)
            for outer in _with_ancestors(entry, found):
                outer.queues = sorted(joining.queues.union(outer.queues))
            group.mark_dirty(entry, found)
            group.write(entry, found)
        for id, member in members.items():
            if id not in self._created:
                task = must_load(entry, id)
                group.join(entry, task, member, calls[id] if self._keeps_aliases else b"")
                save(entry, task)
        return members

    def _create_group(self, wanted: GroupRequest, member: Membership | None) -> Group:
        assert wanted.name is not None
        entry = self._entry
        made = entry.groups[wanted.id] = Group(wanted.id, wanted.name, entry.time_ms, open_ms=wanted.open_ms or 0)
        entry.has_workflow_work = True
        entry.counts.add(keys.COUNT_GROUPS, 1)
        group.emit(entry, EventKind.GROUP_CREATED, made, wanted.name)
        if member is not None:
            made.depth = entry.groups[member.group].depth + 1
            group.join(entry, made, member)
            group.update_counts(entry, made, member)
        return made


def inherit_membership(entry: ApplyContext, former: bytes, spec: Spec) -> Membership | None:
    """What a new task, which is in no group, is in the one of the task that it replaces
    (``statemachine/tasks/debounce.py``)."""
    task = must_load(entry, former)
    if task.member is None:
        return None
    found = group.must_load(entry, task.member.group)
    waits = (
        spec.order_key is not None
        and DeadlockDetector(entry.txn, found.id).find_holder(task.queue, spec.order_key) is not None
    )
    if found.is_cancelled or waits:
        return None
    member = group.transfer_membership(entry, task, task.member)
    save(entry, task)
    return member


def _with_ancestors(entry: ApplyContext, found: Group) -> list[Group]:
    """It, and the groups that it is in."""
    around = [found]
    while around[-1].member is not None:
        around.append(group.must_load(entry, around[-1].member.group))
    return around


def _is_within(entry: ApplyContext, home: bytes, id: bytes) -> bool:
    """A group is this one, or in it."""
    while home != id:
        found = group.must_load(entry, home)
        if found.member is None:
            return False
        home = found.member.group
    return True


def _can_never_wait(task: Task) -> bool:
    return task.state is State.COMPLETED or not task.flags & t.HAS_PARENTS


def _rejection_item(error: TqError) -> SubmitItem:
    outcome = SubmitOutcome.CONFLICT if isinstance(error, Conflict) else SubmitOutcome.INVALID
    return [int(outcome), None, None, to_wire(error)]
