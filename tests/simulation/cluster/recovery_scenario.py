"""A simulated Raft group whose members recover slowly, with leader changes and faults during each phase of a recovery.

A transfer, an installation and a backlog each last for several election timeouts, as they do with a large store.
"""

from collections.abc import Callable

from tests.simulation.cluster.group import Member
from tests.simulation.cluster.group_scenario import GroupScenario

PLAY_MS = 8_000
PHASE_MS_MAX = 1_500  # How long a recovery waits for its next phase.
STEP_MS = 10


class RecoveryScenario(GroupScenario):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, size=5 if seed % 4 == 0 else 3)
        self.group.part_bytes = self._one_of((256, 512))
        self.group.keep_bytes = self._one_of((0, 1_000))
        if seed % 2:
            self.group.network.delay_ms = (8, 8)  # Messages stay in order, as with TCP.
        for member in self.group.members.values():
            member.sync_ms = self._one_of((None, (1, 5), (5, 40)))
            member.install_ms = self._one_of((0, 700, 1_500))
            member.apply_ms = self._one_of((1, 3, 8))
        self._actions.append((25, self._recover_a_member))

    def _recover_a_member(self) -> None:
        """Let a follower fall behind the compacted logs, and disturb its recovery."""
        group = self.group
        self._heal()
        self._resume()
        for member in group.members.values():
            if member.node is None:
                group.start(member.name)
        self._wait_for(lambda: group.leader() is not None)
        member = self._random_member()
        if member.node is None or member.node.is_leader:
            return
        self._kill_one(member.name)
        self._write(12)
        for other in group.live():
            group.checkpoint(other.name, compact=True)
        group.start(member.name)
        if self._wait_for(lambda: member.node is not None and member.node.incoming_snapshot.progress is not None):
            for _ in range(self.random.below(3)):
                self._one_of((self._transfer, self._transfer, self._unseat_leader, self._checkpoint))()
                self._write(2)
        if self._wait_for(lambda: member.install_due_ms is not None):
            self._write(self.random.below(15))
            if self.random.below(2):
                self._give_newest_entries_to(member)
            self._unseat_leader()
            self._wait_for(lambda: member.install_due_ms is None)

    def _write(self, rounds: int) -> None:
        for _ in range(rounds):
            self._propose()
            self.group.run(STEP_MS)

    def _give_newest_entries_to(self, member: Member) -> None:
        """Replicate entries to only as many followers as a quorum needs, including ``member``."""
        leader = self.group.leader()
        if leader is not None:
            others = [name for name in self.group.members if name not in (leader, member.name)]
            for name in others[: len(self.group.members) // 2]:
                self._log_action(f"cut {leader} to {name}")
                self.group.network.cut(leader, name)
            self._write(5)

    def _unseat_leader(self) -> None:
        if (leader := self.group.leader()) is not None:
            self._one_of((self._kill_one, self._isolate_member))(leader)

    def _wait_for(self, condition: Callable[[], bool]) -> bool:
        for _ in range(PHASE_MS_MAX // STEP_MS):
            if condition():
                return True
            self.group.run(STEP_MS)
        return False


def play(seed: int) -> RecoveryScenario:
    scenario = RecoveryScenario(seed)
    try:
        scenario.play(PLAY_MS)
    except BaseException as error:
        error.add_note(
            f"seed {seed}: make sim KIND=recovery SEED={seed} RUNS=1 reproduces it. The last faults were:\n"
            + "\n".join(scenario.log[-30:])
        )
        raise
    return scenario
