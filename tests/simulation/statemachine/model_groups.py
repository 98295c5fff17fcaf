"""The reference model for groups. Every query scans all members."""

from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

import attrs

from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound, TqError
from tq.model.enums import FINAL_STATES, State, SubmitOutcome
from tq.model.task_spec import ON_DONE, ON_SUCCESS
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task
lazy from tq.model.task_spec import Spec

NO_FAILURE = ("unneeded", "replaced")


def _is_failure(state: State, reason: str | None) -> bool:
    return state in FINAL_STATES and state is not State.COMPLETED and reason not in NO_FAILURE


@dataclass
class Member:
    id: bytes
    is_step: bool
    purged_as: tuple[State, str | None] | None = None  # Its state and reason when purged


@dataclass
class Call:
    """A member's position in a group."""

    id: bytes  # The task or group that the call resolves to
    is_step: bool
    is_alias: bool
    call_id: bytes  # The call's own ID, if different
    mirrors: tuple[bytes, ...] = ()  # The group's mirrors when the call was added, which list it too


@dataclass
class Group:
    id: bytes
    name: str
    open: int | None
    created: int
    state: State = State.RUNNING
    reason: str | None = None
    members: list[Member] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    timer_ms: int | None = None
    cancelled: bool = False
    is_withdrawn: bool = False
    abandoned: bool = False
    is_purging: bool = False
    retries: int = 0
    alone: bool = False
    has_children: bool = False
    ended: int = 0
    queues: set[str] = field(default_factory=set)  # The queues of all past and nested members
    original: bytes | None = None  # The group whose members this one lists in another order

    @property
    def rows(self) -> list[Member]:
        return [member for member in self.members if member.purged_as is None]


class Groups:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.groups: dict[bytes, Group] = {}
        self.work_queue: list[tuple[str, bytes, list[bytes], Any]] = []
        self.new: set[bytes] = set()  # IDs in the submission being validated
        self.submission: GroupSubmission | None = None

    def group_of(self, id: bytes) -> Group | None:
        matches = [group for group in self.groups.values() if any(member.id == id for member in group.rows)]
        return matches[0] if matches else None

    def original_of(self, id: bytes) -> bytes:
        return (id in self.groups and self.groups[id].original) or id

    def mirrors_of(self, id: bytes) -> list[Group]:
        return [group for group in self.groups.values() if group.original == id]

    def with_mirrors(self, id: bytes) -> list[bytes]:
        return [id, *[mirror.id for mirror in self.mirrors_of(id)]]

    def in_order_of(self, first: Spec, spec: Spec) -> Spec:
        """Return ``spec`` with each shared group among its dependencies in the order that ``first`` has used."""
        if self.submission is None or first.depends_on == spec.depends_on:
            return spec
        used = {self.original_of(id): id for id, _on in first.depends_on}
        same = {id: used.get(self.submission.original_of(id), id) for id, _on in spec.depends_on}
        edges = tuple(sorted({(same[id], on) for id, on in spec.depends_on}))
        return spec._replace(depends_on=edges, inputs=tuple((same.get(id, id), to) for id, to in spec.inputs))

    def misses_results(self, spec: Spec) -> bool:
        """Return whether a task would run after a group of its own request that is a cancelled one."""
        if self.submission is None:
            return False
        duplicates = {item[2] for item in self.submission.items if item and item[0] == SubmitOutcome.DUPLICATE}
        tolerated = [
            self.submission.original_of(id) for id, on in spec.depends_on if on == ON_DONE and id in duplicates
        ]
        return any(id in self.groups and self.groups[id].cancelled for id in tolerated)

    def state_of(self, member: Member) -> tuple[State, str | None]:
        if member.purged_as is not None:
            return member.purged_as
        item = self.model.tasks.get(member.id) or self.groups[member.id]
        return item.state, item.reason

    def has_unfinished(self, group: Group) -> bool:
        return group.retries > 0 or any(self.state_of(member)[0] not in FINAL_STATES for member in group.members)

    def has_failed(self, group: Group) -> bool:
        return any(_is_failure(*self.state_of(member)) for member in group.members if not member.is_step)

    def replace_member(self, former: bytes, successor: bytes) -> None:
        home = self.group_of(former)
        if home is not None and not home.cancelled and self.group_of(successor) is None:
            next(member for member in home.rows if member.id == former).id = successor
            call = next(call for call in home.calls if call.id == former and not call.is_alias)
            call.id, call.call_id = successor, b""

    # ---- submit ------------------------------------------------------------------------------------

    def submit(self, command: c.SubmitGroups) -> list[list[Any]]:
        model = self.model
        before = model.snapshot()
        judging = self.submission = GroupSubmission(self, command)
        items = model.validate_batch(command.specs, judging)
        self.new.clear()
        self.submission = None
        if any(item and item[0] not in (0, 1) for item in [*items, *judging.items]):
            model.restore(before)
            return [model.reject_batch(items), model.reject_batch(judging.items)]
        judging.write()
        return [model.finish_submit(items, before[0]), judging.items]

    # ---- life --------------------------------------------------------------------------------------

    def derive_state(self, group: Group) -> State:
        if self.has_unfinished(group) or group.open is not None:
            return State.RUNNING
        if group.cancelled:
            return State.CANCELLED
        return State.DEAD if group.abandoned or self.has_failed(group) else State.COMPLETED

    def finish(self) -> None:
        """Update the groups at the end of an entry."""
        self.advance()
        for group in self.groups.values():
            group.alone = False

    def advance(self) -> None:
        while True:
            self.settle()
            if self.model.edges.notifications:
                self.model.edges.deliver_notification()
            elif self.work_queue:
                self.run_work(*self.work_queue.pop(0))
            else:
                break

    def settle(self) -> None:
        while True:
            for _, group in sorted(self.groups.items()):
                if group.original is None and self.derive_state(group) is not group.state:
                    self.change(group, self.derive_state(group))
                    break
                if group.is_purging and group.state in FINAL_STATES and not group.calls:
                    self.delete(group)
                    break
            else:
                break

    def change(self, group: Group, state: State) -> None:
        model = self.model
        if group.state in FINAL_STATES:
            group.cancelled = group.is_withdrawn = group.abandoned = group.is_purging = False
            group.timer_ms = None
            if group.has_children and not group.alone:
                model.edges.notifications.append(("retried", group.id, State.RUNNING, None, 0))
            outer = self.group_of(group.id)
            if outer is not None and group.alone:
                outer.alone = True
        group.state, group.reason = state, None
        if state in FINAL_STATES:
            if state is State.DEAD:
                group.reason = "abandoned" if group.abandoned else "members"
            group.ended = model.time
            group.timer_ms = model.time + model.retention.keep_ms(group)
            if group.has_children:
                model.edges.notifications.append(("ended", group.id, state, group.reason, model.edges.next_position()))
        for mirror in self.mirrors_of(group.id):
            mirror.alone, mirror.abandoned, mirror.queues = group.alone, group.abandoned, group.queues
            self.change(mirror, state)
            mirror.timer_ms = None

    def delete(self, group: Group) -> None:
        from tests.simulation.statemachine.model import Tombstone

        self.on_member_purged(group.id, group.state, group.reason)
        for mirror in self.mirrors_of(group.id):
            mirror.calls = []
            self.delete(mirror)
        del self.groups[group.id]
        until = self.model.time + self.model.cluster_settings.tombstone_keep_ms
        self.model.tombstones[group.id] = Tombstone(None, group.state, until, group.reason, group.name)

    def on_member_purged(self, id: bytes, state: State, reason: str | None) -> None:
        """Record that a member was purged."""
        home = self.group_of(id)
        if home is not None:
            next(member for member in home.rows if member.id == id).purged_as = (state, reason)
            if home.is_purging:
                home.calls = [call for call in home.calls if call.id != id or call.is_alias]

    def fire_timer(self, id: bytes) -> None:
        group = self.groups[id]
        group.timer_ms = None
        if (
            group.state in FINAL_STATES
            and not self.model.retention.outermost_group(id)
            and (group.is_purging or not self.model.retention.has_referrer(id))
        ):
            self.purge(group)
        elif group.state in FINAL_STATES:
            group.timer_ms = self.model.time + self.model.retention.recheck_delay_ms(group)
        elif self.has_unfinished(group):
            assert group.open is not None
            group.timer_ms = self.model.time + group.open
        else:
            group.open, group.abandoned = None, True

    # ---- all members -------------------------------------------------------------------------------

    def cancel(self, group: Group, grace: int) -> list[Any]:
        group = self.groups[self.original_of(group.id)]
        if group.state not in FINAL_STATES:
            if group.open is not None:
                group.open = group.timer_ms = None
            group.cancelled = True
            self.queue_work("cancel", group, grace)
        return [group.state, None]

    def retry(self, group: Group, delay: int, alone: bool) -> list[Any]:
        group = self.groups[self.original_of(group.id)]
        if group.state is State.COMPLETED or (group.state is State.RUNNING and not self.has_failed(group)):
            return [group.state, InvalidState("")]
        group.is_withdrawn = False
        group.retries += 1
        group.alone |= alone
        self.queue_work("retry alone" if alone else "retry", group, delay)
        return [State.RUNNING, None]

    def reject_lost(self, id: bytes) -> list[Any] | None:
        """Return the response to the retry of a group that has failed only in purged or withdrawn members, or None."""
        is_lost = id in self.groups and self._is_lost(id, is_named=True)
        return [self.groups[id].state, InvalidState("")] if is_lost else None

    def _is_lost(self, id: bytes, *, is_named: bool = False) -> bool:
        item = self.model.edges.item(self.original_of(id))
        if item is None or (item.is_withdrawn and item.state is not State.COMPLETED and not is_named):
            return True
        if not isinstance(item, Group) and self.model.is_left_behind(item):
            return True
        if isinstance(item, Group):
            is_changing = item.retries or (item.cancelled and item.state is State.RUNNING)
            failed = [member.id for member in item.rows if _is_failure(*self.state_of(member))]
            return self.has_failed(item) and not is_changing and all(map(self._is_lost, failed))
        edges = item.spec.depends_on if _is_failure(item.state, item.reason) and not item.released else ()
        parents = {
            id: self.model.edges.item(id) or self.model.tombstones.get(id) for id, on in edges if on == ON_SUCCESS
        }
        return any(
            self._is_lost(id) for id, each in parents.items() if each is None or each.state is not State.COMPLETED
        )

    def purge(self, group: Group) -> list[Any]:
        if group.state not in FINAL_STATES:
            return [group.state, InvalidState("")]
        group.is_purging = True
        self.queue_work("purge", group, 0)
        return [group.state, None]

    def queue_work(self, verb: str, group: Group, argument: int) -> None:
        self.work_queue.append((verb, group.id, [member.id for member in group.rows], argument))

    def run_work(self, verb: str, id: bytes, ids: list[bytes], argument: Any) -> None:
        model = self.model
        if verb == "undo" and model.tasks[id].reason == "cleanup":
            model.cleanups.advance(model.tasks[id])
        elif verb == "undo":
            model.undos.submit_pending(id)
        for member in ids:
            task = model.tasks.get(member)
            if verb == "abandon":
                model.waits.cancel_if_orphaned(member, *argument)
            elif verb == "cancel":
                model.cancel(member, argument)
            elif verb == "purge":
                if member in self.groups:
                    self.purge(self.groups[member])
                elif task is not None:
                    model.purge(member)
            elif task is None or (task.reason not in NO_FAILURE and not model.edges.validate_retry(task)):
                model.retry(member, argument, verb == "retry alone")
        if verb.startswith("retry"):
            self.groups[id].retries -= 1
        elif verb == "purge" and id in self.groups and self.groups[id].is_purging:
            group = self.groups[id]
            left = [member.id for member in group.rows]
            group.calls = [call for call in group.calls if call.id in left and not call.is_alias]


class GroupSubmission:
    """The groups in one submission."""

    def __init__(self, groups: Groups, command: c.SubmitGroups) -> None:
        self.groups = groups
        self.model = groups.model
        self.command = command = attrs.evolve(command, groups=[*command.groups])
        self.items: list[Any] = [None] * len(command.groups)
        self.plans: dict[bytes, tuple[Group | None, list[Member]]] = {}
        self.calls: dict[bytes, list[Call]] = {}
        self.mirrors: dict[bytes, Group] = {}
        self.named: dict[bytes, list[bytes]] = {}
        self.extended_groups: set[bytes] = set()
        self.before = set(self.model.tasks)
        self.replacements = {id: self.model.key_limits.find_replacement(id) for id in self.model.key_limits.replaced}
        specs = {read.id for raw in command.specs if (read := self.model.read_spec(raw)) is not None}
        seen: list[bytes] = []
        for place, (id, _name, _open, members, steps) in enumerate(command.groups):
            if command.by is not None and id == command.by[0]:
                home = groups.group_of(id)
                if home is None:
                    self.items[place] = [SubmitOutcome.INVALID, None, None, InvalidState("")]
                    continue
                id = home.id
                command.groups[place] = [id, *command.groups[place][1:]]
            here = [*members, *steps]
            is_twice = any((seen + here).count(one) > 1 for one in here)
            seen += here
            if id in specs or id in self.named or is_twice:
                self.items[place] = [SubmitOutcome.INVALID, None, None, InvalidRequest("")]
            else:
                self.named[id] = here

    def reject(self, id: bytes, error: TqError) -> None:
        outcome = SubmitOutcome.CONFLICT if isinstance(error, Conflict) else SubmitOutcome.INVALID
        self.items[self.position(id)] = [outcome, None, None, error]

    def position(self, id: bytes) -> int:
        return next(at for at, row in enumerate(self.command.groups) if row[0] == id)

    def validate(self, id: bytes, became: dict[bytes, bytes | None]) -> bytes | None:
        try:
            outcome, state, meant = self._plan(id, became)
        except TqError as error:
            self.reject(id, error)
            return None
        self.items[self.position(id)] = [outcome, state, meant, None]
        return meant

    def _plan(self, id: bytes, became: dict[bytes, bytes | None]) -> tuple[SubmitOutcome, State, bytes]:
        from tests.simulation.statemachine.model import ParentRejected

        model = self.model
        _, name, open_ms, _, steps = self.command.groups[self.position(id)]
        if any(became.get(named, b"") is None for named in self.named[id]):
            raise ParentRejected("")
        members = {named: self._resolve_member(named, became) for named in self.named[id]}
        group = self.groups.groups.get(id)
        if group is None:
            gone = model.tombstones.get(id)
            if gone is not None:
                if (name is not None and gone.name != name) or gone.name is None:
                    raise Conflict("")
                if any(self._is_new(meant) for meant in members.values()):
                    raise Conflict("")
                return SubmitOutcome.DUPLICATE, gone.state, id
            if id in model.tasks:
                raise Conflict("")
            if name is None:
                raise NotFound("")
        elif name not in (None, group.name):
            raise Conflict("")
        new: list[Member] = []
        group_ids: set[bytes] = set()
        known: list[bytes] = []
        for named, meant in members.items():
            home = self._check_membership(self.original_of(meant), named, group)
            if home is None:
                if meant not in [member.id for member in new]:
                    new.append(Member(meant, named in steps))
            elif home != id:
                group_ids.add(home)
            else:
                known.append(named)
        if group_ids:
            other = self.groups.groups.get(min(group_ids))
            size = len({self.original_of(meant) for meant in members.values()})
            if other is None or len(group_ids) > 1 or new or other.name != name or len(other.rows) != size:
                raise Conflict("")
            calls = [Call(meant, named in steps, True, b"") for named, meant in members.items()]
            return SubmitOutcome.DUPLICATE, other.state, self._order(other, calls, is_open=open_ms is not None)
        if any(self._is_cancelled(member.id) for member in new if not self._is_new(member.id)):
            raise InvalidRequest("")
        if name is None and group is not None and (new or not self._has_row_for(group, self.named[id])):
            known = [named for named in known if named == members[named]]
        calls = self.calls[id] = []
        for named, meant in members.items():
            if named not in known:
                is_again = meant not in [m.id for m in new] or meant in [call.id for call in calls]
                calls.append(Call(meant, named in steps, is_again, b"" if named == meant else named))
        if calls and group is not None:
            self._check_addition(group, [member.id for member in new])
        self.plans[id] = group, new
        if group is None:
            self.groups.new.add(id)
            return SubmitOutcome.CREATED, State.RUNNING, id
        return SubmitOutcome.DUPLICATE, group.state, id

    def original_of(self, id: bytes) -> bytes:
        return self.mirrors[id].original if id in self.mirrors else self.groups.original_of(id)

    def _order(self, other: Group, calls: list[Call], *, is_open: bool) -> bytes:
        """Return the group that has the members of ``other`` in the order of ``calls``."""
        wanted, stored = (
            [self.replacements.get(call.id, call.id) for call in each if not call.is_step]
            for each in (calls, other.calls)
        )
        if wanted == stored:
            return other.id
        order = b"".join([other.id, *[call.id for call in calls if not call.is_step]])
        id = other.id[:6] + blake2b(order, digest_size=10).digest()
        known = [one.id for one in [*self.groups.groups.values(), *self.mirrors.values()] if one.original == other.id]
        if id in known and not is_open:
            return id
        has_other_results = set(map(self.original_of, wanted)) != set(map(self.original_of, stored))
        if is_open or other.open is not None or has_other_results or len(known) >= limits.GROUP_ORDERS_MAX:
            raise Conflict("")
        if id in self.model.tombstones:
            raise Conflict("")
        self.mirrors[id] = Group(id, other.name, None, other.created, other.state, other.reason, calls=calls)
        self.mirrors[id].original, self.mirrors[id].ended, self.mirrors[id].queues = other.id, other.ended, other.queues
        self.groups.new.add(id)
        return id

    @staticmethod
    def _has_row_for(group: Group, named: list[bytes]) -> bool:
        """Return whether any call in ``named`` already has a position in the group under another task's ID."""
        return any(call.call_id in named for call in group.calls if call.call_id)

    def _resolve_member(self, named: bytes, became: dict[bytes, bytes | None]) -> bytes:
        meant = became.get(named)
        if meant is None:
            raise InvalidRequest("")
        return meant if self.groups.group_of(meant) is not None else self.replacements.get(meant, meant)

    def _check_membership(self, id: bytes, named: bytes, group: Group | None) -> bytes | None:
        for one, (_, new) in self.plans.items():
            if id in [member.id for member in new]:
                return one
        if self._is_new(id):
            return None
        home = self.groups.group_of(id)
        if home is not None:
            return home.id
        task = self.model.tasks.get(id)
        if group is not None and id in self.model.tombstones:
            return group.id
        queues = [read.queue for raw in self.command.specs if (read := self.model.read_spec(raw)) and read.id == named]
        if task is None or task.spec.queue != queues[-1] or (group is not None and self._may_wait(task)):
            raise Conflict("")
        return None

    def _is_cancelled(self, id: bytes) -> bool:
        task = self.model.tasks[id]
        state = task.cleanup.state if task.is_cleaning_up else task.state
        return task.cancelling or (state is State.CANCELLED and task.reason != "replaced")

    def _is_new(self, id: bytes) -> bool:
        if id in self.plans:
            return self.plans[id][0] is None
        return id in self.model.tasks and id not in self.before

    @staticmethod
    def _may_wait(task: Task) -> bool:
        return task.state is not State.COMPLETED and bool(task.spec.depends_on)

    def _check_addition(self, group: Group, new: list[bytes]) -> None:
        if self.extended_groups - {group.id}:
            raise InvalidRequest("")
        self.extended_groups.add(group.id)
        if group.cancelled:
            raise InvalidState("")
        if self.command.by is not None and not self._is_adder_running():
            raise InvalidState("")
        if group.open is None and not self._is_inside(group):
            raise InvalidState("")
        above = set(new)
        while True:
            more = set(above)
            for id in above:
                if id in self.plans:
                    more |= {member.id for member in self.plans[id][1]}
                elif self._is_new(id):
                    more |= {parent for parent, _ in self.model.tasks[id].spec.depends_on}
            if more == above:
                break
            above = more
        for id in map(self.original_of, above):
            task, other = self.model.tasks.get(id), self.groups.groups.get(id)
            if self._is_new(id) or self._waits_for(group, id):
                continue
            if other is not None and other.state is not State.COMPLETED and not self._is_within(other, group):
                raise InvalidRequest("")
            if task is not None and self._may_wait(task) and self.groups.group_of(id) is not group:
                raise InvalidRequest("")

    def _waits_for(self, group: Group, id: bytes) -> bool:
        """Return whether a member waits for the item, or was skipped because of it."""
        return any(
            self._is_within(task, group)
            and (
                (task.state is State.WAITING and id in [parent for parent, _ in task.unresolved_edges])
                or (task.state is State.SKIPPED and task.skip_cause == id)
            )
            for task in self.model.tasks.values()
        )

    def _is_adder_running(self) -> bool:
        id, fence = self.command.by or (b"", 0)
        task = self.model.tasks.get(id)
        return task is not None and task.state is State.RUNNING and task.fence == fence

    def _is_inside(self, group: Group) -> bool:
        adder = None if self.command.by is None else self.model.tasks.get(self.command.by[0])
        return adder is not None and self._is_within(adder, group)

    def _is_within(self, item: Task | Group, group: Group) -> bool:
        home = self.groups.group_of(item.id)
        while home is not None and home is not group:
            home = self.groups.group_of(home.id)
        return home is group

    def _queues(self, id: bytes) -> set[str]:
        """Return the queues of the tasks that the command submits as this item or within it."""
        if id not in self.plans:
            return {spec.queue for raw in self.command.specs if (spec := self.model.read_spec(raw)).id == id}
        *_, members, steps = self.command.groups[self.position(id)]
        return {queue for member in members + steps for queue in self._queues(member)}

    def write(self) -> None:
        model = self.model
        self.groups.groups |= self.mirrors
        for id, (group, new) in self.plans.items():
            _, name, open_ms, _, _ = self.command.groups[self.position(id)]
            if group is None:
                group = self.groups.groups[id] = Group(id, name, open_ms, model.time)
            elif open_ms is None and group.open is not None and not self._is_inside(group):
                group.open = group.timer_ms = None
            if open_ms is not None and group.open is not None:
                group.open, group.timer_ms = open_ms, self.model.time + open_ms
            group.members += new
            outer: Group | None = group
            while outer is not None:
                outer.queues |= self._queues(id)
                outer = self.groups.group_of(outer.id)
            for call in self.calls[id]:
                call.mirrors = tuple(mirror.id for mirror in self.groups.mirrors_of(id))
            group.calls += self.calls[id]
