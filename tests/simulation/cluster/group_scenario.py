"""Seeded random faults and clients for a simulated Raft group."""

from collections.abc import Callable, Sequence

from tests.simulation.cluster.group import Member, SimGroup
from tq import limits
from tq.errors import Backpressure, InvalidRequest, NotLeader
from tq.raft.log.voter_lists import MemberState
from tq.sim.random import SeededRandom

SIZES = (3, 3, 3, 5, 5, 7)
SYNC_MS = (None, None, (1, 5), (5, 40), (30, 150))
DELAY_MS = ((1, 3), (1, 3), (1, 15), (5, 60))
PERMILLE = (0, 0, 20, 150)
RATES_PERMILLE = (1000, 1000, 1000, 950, 1050, 1200)
PAYLOAD_BYTES_MAX = 300
CHANGE_WAIT_MS = 100


class GroupScenario:
    """A random fault injector for a simulated Raft group.

    Attributes:
        group: The group under test.
        log: A description of each action taken.
    """

    def __init__(self, seed: int, *, size: int | None = None, ready_ms: int = limits.FOLLOWER_READY_MS) -> None:
        self.random = SeededRandom(seed).fork()
        self.group = SimGroup(
            seed, size or self._one_of(SIZES), segment_bytes=self._one_of((600, 600, 4096)), ready_ms=ready_ms
        )
        for member in self.group.members.values():
            member.sync_ms = self._one_of(SYNC_MS)
            member.rate_permille = self._one_of(RATES_PERMILLE)
            member.sends_trailer = (seed + int(member.name[1:])) % 4 > 0
        network = self.group.network
        network.delay_ms = self._one_of(DELAY_MS)
        network.loss_permille = self._one_of(PERMILLE)
        network.duplicate_permille = self._one_of(PERMILLE)
        self.group.keep_bytes = self._one_of((0, 0, 3_000))
        self._compacts = self.random.below(4) > 0
        self._changes = self.random.below(2) == 0
        self._loses_disks = self.random.below(2) == 0
        self._target_members: list[str] | None = None  # The operator's target membership
        self._is_injecting = True
        self.log: list[str] = []
        self._proposed = 0
        self._actions: list[tuple[int, Callable[[], object]]] = [
            (60, self._propose),
            (15, self._read),
            (3, self._transfer),
            (3, self._change_voters),
            (6, self._step_toward_target),
            (14, self._checkpoint),
            (4, self._kill),
            (4, self._power_loss),
            (3, self._power_fails_soon),
            (14, self._restart),
            (4, self._pause),
            (8, self._resume),
            (3, self._isolate),
            (3, self._cut_one_way),
            (2, self._partition),
            (5, self._heal),
            (1, self._all_down),
            (2, self._lose_messages),
            (2, self._lose_disk),
            (12, self._admit),
            (3, self._toggle_old_disk),
            (2, self._report_false_exit),
        ]

    def play(self, for_ms: int) -> None:
        """Inject faults for ``for_ms`` of simulated time, then check that the group recovers."""
        self._inject_faults(for_ms)
        self.group.finish()

    def _inject_faults(self, for_ms: int) -> None:
        group = self.group
        group.start_all()
        total = sum(weight for weight, _ in self._actions)
        while group.now_ms < for_ms:
            group.run(1 + self.random.below(30))
            roll = self.random.below(total)
            for weight, action in self._actions:
                roll -= weight
                if roll < 0:
                    action()
                    break

    def _one_of[T](self, choices: Sequence[T]) -> T:
        return choices[self.random.below(len(choices))]

    def _random_member(self) -> Member:
        members = list(self.group.members.values())
        return members[self.random.below(len(members))]

    def _log_action(self, text: str) -> None:
        self.log.append(f"{self.group.now_ms} {text}")

    # ---- clients --------------------------------------------------------------------------------------

    def _propose(self) -> None:
        for member in self.group.live():
            if member.node is not None and member.node.is_leader:
                for _ in range(1 + self.random.below(4)):
                    self._proposed += 1
                    data = b"%d " % self._proposed + bytes(self.random.below(PAYLOAD_BYTES_MAX))
                    try:
                        self.group.propose(member.name, data)
                    except NotLeader, Backpressure:
                        break

    def _read(self) -> None:
        for member in self.group.live():
            if member.node is not None and member.node.is_leader:
                self.group.read_index(member.name)

    def _change_voters(self) -> None:
        """Remove a voter, restore one, or add a new one."""
        if self._target_members is not None or not self._changes or self.group.unadmitted:
            return
        name = self.group.leader()
        if name is None:
            return
        voters = list(self.group.node(name).membership.voters)
        removed = [other for other in self.group.members if other not in voters]
        roll = self.random.below(3)
        if roll == 0 and len(voters) > 2:
            voters.remove(self._one_of([voter for voter in voters if voter != name]))
        elif roll == 1 and removed:
            voters.append(self._one_of(removed))
        elif len(self.group.members) < limits.RAFT_VOTERS_MAX:
            newcomer = f"n{len(self.group.members) + 1}"
            self.group.join(newcomer)
            voters.append(newcomer)
        else:
            return
        try:
            self.group.change_voters(name, voters)
        except Backpressure, InvalidRequest:
            return
        self._log_action(f"voters {voters}")

    def grow(self, for_ms: int) -> None:
        """Run like ``play`` with a changing target membership, which must be reached once the faults stop."""
        self._target_members = [f"n{number}" for number in range(1, max(3, len(self.group.members)) + 1)]
        self._actions += [
            (40, self._step_toward_target),
            (20, self._lose_machine),
            (10, self._fail_during_change),
            (5, self._partition_leader_with_nonvoters),
            (10, self._cancel_removal),
            (3, self._move),
        ]
        self._inject_faults(for_ms)
        self._is_injecting = False
        self.group.heal()
        for member in self.group.old:
            self.group.stop_old(member)  # An old disk that is not yet replaced may be the leader
        self.group.run_until(self._step_toward_target, 120_000, f"{self._target_members} are the members")
        self.group.finish()

    def _step_toward_target(self) -> bool:
        """Take one step toward the target membership, and return whether it has been reached."""
        group, target = self.group, self._target_members
        if target is None:
            return True
        if self._is_injecting and self.random.below(15) == 0:
            self._choose_target(target)
        records = group.member_records()
        here = [name for name in target if name in group.members and group.members[name].admitted_index is not None]
        for name in here:
            if group.cancel_removal(name):
                group.retire(name)  # The removal has already finished, so the node rejoins with an empty disk
        new = sorted((name for name in target if name not in here), key=lambda name: name not in records)
        unwanted = sorted({*group.members, *records} - {*target})
        has_capacity = len(records) < limits.RAFT_MEMBERS_MAX or (bool(new) and new[0] in records)
        if new and (not unwanted or (has_capacity and (not self._is_injecting or self.random.below(3)))):
            if new[0] not in group.members:
                group.provision(new[0])
            group.admit(new[0])
            return False
        for name in unwanted:
            if group.remove(name) and name in group.members:
                group.retire(name)
        is_stable = all(record.state is not MemberState.LEAVING for record in records.values())
        return not unwanted and set(records) == set(target) and is_stable

    def _choose_target(self, target: list[str]) -> None:
        """Choose a new target membership from current, new and previously removed members."""
        group = self.group
        size = self._one_of((1, 3, 3, 4, 5, 7))
        retained = sorted(target, key=lambda _: self.random.below(100))[: max(2, size - self.random.below(2))]
        used_names = {*group.members, *(old.name for old in group.old)}
        lost = {name for name, member in group.members.items() if member.is_lost}
        again = sorted(used_names - {*target, *lost})
        if again and self.random.below(2):
            retained.append(self._one_of(again))
        newest = max(int(name[1:]) for name in {*used_names, *target})
        target[:] = [*retained, *(f"n{newest + number}" for number in range(1, 1 + max(3, size) - len(retained)))]
        self._log_action(f"wanted: {target}")

    def _cancel_removal(self) -> None:
        """Cancel a pending removal."""
        target = self._target_members
        if target is not None and len(target) < limits.RAFT_VOTERS_MAX:
            leaving = [name for name, member in self.group.members.items() if name not in target and not member.is_lost]
            if leaving:
                target.append(self._one_of(leaving))
                self._log_action(f"wanted after all: {target[-1]}")

    def _move(self) -> None:
        """Change a member's address."""
        name = self._random_member().name
        self._log_action(f"{name} moves")
        self.group.move(name, f"{name}:{self.group.now_ms}")

    def _transfer(self) -> None:
        for member in self.group.live():
            if member.node is not None and member.node.is_leader and len(self.group.members) > 1:
                try:
                    target = member.node.transfer_leadership()
                except InvalidRequest:
                    continue  # There is no other voter
                self._log_action(f"transfer from {member.name} to {target}")

    # ---- disks ----------------------------------------------------------------------------------------

    def _lose_disk(self) -> None:
        if self._loses_disks and (spare := self._expendable_voters()):
            name = self._one_of(spare)
            self._log_action(f"the disk of {name} is lost")
            self.group.lose_disk(name)

    def _lose_machine(self) -> None:
        """Permanently lose a member that is waiting to be removed."""
        leaving = [
            name
            for name in self._expendable_voters()
            if self._target_members is not None and name not in self._target_members
        ]
        if leaving:
            name = self._one_of(leaving)
            self._log_action(f"{name} is gone for good")
            self.group.lose_machine(name)

    def _expendable_voters(self) -> list[str]:
        """Return the voters whose data the group can afford to lose. Only one may be lost at a time."""
        group = self.group
        group.run(2)
        leader = group.leader()
        if leader is None or group.members[leader].paused:
            return []
        node = group.node(leader)
        is_latest = node.term == max(group.leaders.by_term)  # A later leader may have changed the voters
        is_one_lost = any(
            member.is_lost or (member.admitted_index is None and name in node.membership.members)
            for name, member in group.members.items()
        )
        listed = node.journal.membership.current
        is_settled = not node.membership.rejoining and (
            listed is None or listed.index <= node.commit_queue.commit_index
        )
        if not is_latest or not is_settled or is_one_lost or len(node.membership.voters) < 3:
            return []
        leaving = {id for id, record in node.membership.records.items() if record.state is MemberState.LEAVING}
        return [
            id for id in node.membership.peers if len(node.membership.voters) > 3 or not leaving - {id}
        ]  # Two voters need each other for a quorum

    def _admit(self) -> None:
        for name in self.group.unadmitted:
            if self.group.admit(name):
                self._log_action(
                    f"the new disk of {name} is admitted by entry {self.group.members[name].admitted_index}"
                )

    def _toggle_old_disk(self) -> None:
        """Start or stop a node on a previously lost disk."""
        if self.group.old:
            member = self._one_of(self.group.old)
            self._log_action(f"the old disk {member.label} {'comes back' if member.node is None else 'goes'}")
            if member.node is None:
                self.group.start_old(member)
            else:
                self.group.stop_old(member)

    # ---- trouble --------------------------------------------------------------------------------------

    def _checkpoint(self) -> None:
        self.group.checkpoint(self._random_member().name, compact=self._compacts)

    def _kill(self) -> None:
        member = self._random_member()
        if member.node is not None:
            self._kill_one(member.name)

    def _kill_one(self, name: str) -> None:
        self._log_action(f"kill {name}")
        self.group.kill(name)

    def _power_loss(self) -> None:
        member = self._random_member()
        if member.node is not None:
            self._lose_power(member.name)

    def _lose_power(self, name: str) -> None:
        self._log_action(f"power loss at {name}")
        self.group.power_loss(name)

    def _power_fails_soon(self) -> None:
        member = self._random_member()
        if member.node is not None:
            member.disk.stop_at(member.disk.steps + 1 + self.random.below(12))

    def _fail_during_change(self) -> None:
        """Inject a fault into a member with an uncommitted membership entry."""
        for _ in range(CHANGE_WAIT_MS):
            changing = [
                member.name
                for member in self.group.live()
                if member.node is not None and member.node.membership.list_index > member.node.commit_queue.commit_index
            ]
            if changing:
                inject = self._one_of((self._kill_one, self._lose_power, self._lose_power, self._isolate_member))
                inject(self._one_of(changing))
                return
            self.group.run(1)

    def _partition_leader_with_nonvoters(self) -> None:
        """Partition the leader with the non-voters, which it must not count toward a quorum."""
        leader = self.group.leader()
        if leader is not None:
            voters = self.group.node(leader).membership.voters
            side = [name for name in self.group.members if name == leader or name not in voters]
            self._log_action(f"partition {side}")
            self.group.network.partition(side, [name for name in self.group.members if name not in side])

    def _all_down(self) -> None:
        self._log_action("power loss of all")
        for member in self.group.live():
            self.group.power_loss(member.name)

    def _restart(self) -> None:
        member = self._random_member()
        if member.node is None:
            self._log_action(f"start {member.name}")
            self.group.start(member.name)

    def _pause(self) -> None:
        member = self._random_member()
        self._log_action(f"pause {member.name}")
        member.paused = member.node is not None

    def _resume(self) -> None:
        for member in self.group.members.values():
            member.paused = False

    def _isolate(self) -> None:
        self._isolate_member(self._random_member().name)

    def _isolate_member(self, name: str) -> None:
        self._log_action(f"isolate {name}")
        self.group.network.isolate(name, self.group.members)

    def _cut_one_way(self) -> None:
        sender, to = self._random_member().name, self._random_member().name
        self._log_action(f"cut {sender} to {to}")
        self.group.network.cut(sender, to)

    def _partition(self) -> None:
        names = sorted(self.group.members)
        side = [name for name in names if self.random.below(2)]
        self._log_action(f"partition {side}")
        self.group.network.partition(side, [name for name in names if name not in side])

    def _heal(self) -> None:
        self._log_action("heal")
        self.group.network.heal()

    def _lose_messages(self) -> None:
        self.group.network.drop_all()

    def _report_false_exit(self) -> None:
        """Notify every member that a process exited, although it may still be running."""
        peer = self._random_member().name
        self._log_action(f"all are told that {peer} ended")
        for member in self.group.live():
            if member.name != peer and self.random.below(3):
                self.group.notify_exit(member.name, peer)
