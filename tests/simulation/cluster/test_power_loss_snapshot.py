"""Complete brokers lose power at every step of creating, receiving and installing a snapshot.

Afterwards, all members must have the same state, with every accepted task and no leftover snapshot files. TQ_LONG=1
tests many more power loss outcomes.
"""

import os
from collections.abc import Callable, Iterator

import pytest
import structlog

from tests.simulation.cluster.lagging_member import check, installed, with_one_behind
from tests.simulation.cluster.three_brokers import STEP_MS, Brokers
from tests.unit.broker.snapshot_rig import HeldRunner
from tq import limits
from tq.protocol import messages as m
from tq.raft import messages as raft
from tq.raft.snapshots import DIRECTORY, find_pending_id
from tq.sim.disk import PowerLoss
from tq.sim.random import SeededRandom
from tq.statemachine.views import queries

LONG = os.environ.get("TQ_LONG") == "1"
LOSSES = 8 if LONG else 1
EVERY = 1 if LONG else 3  # The stride through the leader's disk operations


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    yield
    structlog.configure(**before)


def restart_until_running(brokers: Brokers, name: str, losses: int) -> int:
    """Restart a member until it survives startup, and return the number of power losses."""
    for number in range(losses + 1):
        try:
            brokers.start(name)
            index = brokers.submit(1)
            brokers.run_until(lambda index=index: brokers.has_applied(index), "it has caught up")  # type: ignore[misc]
        except PowerLoss:
            brokers.lose_power(name)
        else:
            return number
    raise AssertionError("the power went more often than it was asked to")


@pytest.mark.parametrize("late", [False, True], ids=["inline", "thread"])
def test_lagging_member_receives_snapshot(late: bool) -> None:
    brokers, behind = with_one_behind(1, late=late)
    leader = brokers[brokers.elect()]
    brokers.start(behind)
    brokers.run_until(lambda: installed(brokers, behind) == 1, "installed")
    assert leader.broker is not None
    check(brokers)
    statistics = leader.broker.replica.snapshots.statistics()
    assert (statistics["made"], statistics["given_up"]) == (1, 0)
    assert leader.disk.list(DIRECTORY) == [], "the sender needs no disk space"
    brokers.run_until(lambda: leader.store.statistics().readers == 0, "nobody needs it any more", within_ms=40_000)
    check(brokers)


@pytest.mark.parametrize("late", [False, True], ids=["inline", "thread"])
def test_power_loss_during_receipt_and_installation(late: bool) -> None:
    brokers, behind = with_one_behind(2, late=late)
    before = brokers[behind].disk.steps
    assert restart_until_running(brokers, behind, 0) == 0
    assert installed(brokers, behind) == 1
    steps = brokers[behind].disk.steps - before
    assert steps > 25
    met: set[str] = set()
    for step in range(1, steps) if LONG else [*range(1, steps - 12, 2), *range(steps - 12, steps + 1)]:
        for loss in range(LOSSES):
            brokers, behind = with_one_behind(2, late=late)
            brokers.random = SeededRandom(1000 * step + loss)
            member = brokers[behind]
            member.disk.stop_at(member.disk.steps + step)
            on_loss(brokers, behind, met)
            try:
                assert restart_until_running(brokers, behind, 1) == 1
                check(brokers)
            except BaseException as error:
                error.add_note(f"late {late}, power lost at step {step}, loss {loss}")
                raise
    assert met >= {"part", "whole, log old", "whole, log new", "whole, store new"}, met


def on_loss(brokers: Brokers, name: str, met: set[str]) -> None:
    """Record in ``met`` the phase that each power loss interrupts, to prove that all phases are covered."""
    lose: Callable[[str], None] = brokers.lose_power
    member = brokers[name]

    def noting(lost: str) -> None:
        lose(lost)
        if lost == name:
            pending = find_pending_id(member.disk)
            if pending is not None:
                logs = member.disk.list("raft")
                is_new = [log for log in logs if log.endswith(".seg")] == [f"{pending.index:020d}.seg"]
                met.add(f"whole, log {'new' if is_new else 'old'}")
                if member.store.checkpointed_index >= pending.index:
                    met.add("whole, store new")
            elif any(part.endswith(".part") for part in member.disk.list(DIRECTORY)):
                met.add("part")

    brokers.lose_power = noting  # type: ignore[method-assign]


def test_two_power_losses_during_installation() -> None:
    for seed in range(40 if LONG else 8):
        brokers, behind = with_one_behind(3)
        brokers.random = SeededRandom(seed)
        member = brokers[behind]
        member.disk.stop_at(member.disk.steps + 30 + brokers.random.below(60))
        try:
            brokers.start(behind)
            brokers.run_until(lambda: installed(brokers, behind) == 1, "installed")  # noqa: B023
        except PowerLoss:
            brokers.lose_power(behind)
        member.disk.stop_at(member.disk.steps + 1 + brokers.random.below(25))
        try:
            if member.node is None:
                brokers.start(behind)
            brokers.submit(1)
            brokers.run_until(lambda: installed(brokers, behind) == 1, "installed", within_ms=3_000)  # noqa: B023
        except PowerLoss, AssertionError:
            brokers.lose_power(behind)
        member.disk.stop_at(None)
        restart_until_running(brokers, behind, 0) if member.node is None else None
        check(brokers)


def test_power_loss_during_creation() -> None:
    """The next leader has a member that is still behind, so it must create its own snapshot before it can commit."""
    for step in range(1, 60, EVERY):
        brokers, behind = with_one_behind(4)
        leader = brokers.elect()
        brokers.start(behind)
        disk = brokers[leader].disk
        disk.stop_at(disk.steps + step)
        try:
            brokers.run_until(lambda: installed(brokers, behind) == 1, "installed")  # noqa: B023
        except PowerLoss:
            brokers.lose_power(leader)
            brokers.run_until(lambda: installed(brokers, behind) == 1, "the next leader sends one")  # noqa: B023
            brokers.start(leader)
        disk.stop_at(None)
        try:
            check(brokers)
        except BaseException as error:
            error.add_note(f"power lost at step {step}")
            raise


def test_index_waiter_is_served_from_installed_state() -> None:
    brokers, behind = with_one_behind(5)
    brokers.start(behind)
    brokers.run_until(lambda: brokers[behind].node.leader_id is not None, "it follows")  # type: ignore[union-attr]
    replies: list[m.Message] = []
    index = brokers[brokers.elect()].broker.applied_index  # type: ignore[union-attr]
    id = brokers.ids[-1]
    brokers.peer(behind).ask(lambda rid: m.GetTask(rid, id, 0, index), replies.append)
    assert replies == []
    brokers.run_until(lambda: installed(brokers, behind) == 1, "installed")
    brokers.run_until(lambda: replies != [], "an answer", within_ms=1_000)
    assert isinstance(replies[0], m.GetReply), replies
    assert replies[0].task["state"] == "pending"


def holding(brokers: Brokers, name: str) -> list[HeldRunner]:
    """Start a member whose installation is blocked until released. Return once it has received a snapshot."""
    brokers.start(name)
    node, broker = brokers[name].node, brokers[name].broker
    assert broker is not None
    works = [HeldRunner()]
    works[0].is_held = True
    broker.replica.snapshots._installer._background = works[0]
    brokers.run_until(lambda: node is not None and node.commit_queue.pending_snapshot is not None, "it is whole")
    return works


def heal(brokers: Brokers, works: list[HeldRunner]) -> None:
    """Release the installation, restart the stopped members, and wait until every received snapshot is deleted."""
    works[0].is_held = False
    for name, member in brokers.members.items():
        if member.node is None:
            brokers.start(name)
    index = brokers.submit(1)
    brokers.run_until(lambda: brokers.has_applied(index), "all have caught up")
    brokers.run_until(lambda: not any(find_pending_id(each.disk) for each in brokers.members.values()), "no files")


def is_served_by(brokers: Brokers, name: str) -> bool:
    broker = brokers[name].broker
    return broker is not None and broker.is_serving


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("has_newest_entries", [False, True])
def test_healthy_node_serves_while_the_other_survivor_installs(seed: int, has_newest_entries: bool) -> None:
    brokers, behind = with_one_behind(seed)
    works, leader = holding(brokers, behind), brokers.elect()
    (healthy,) = brokers.members.keys() - {leader, behind}
    if has_newest_entries:
        brokers.cut |= {(leader, healthy)}
    index = brokers.submit(2)
    brokers.run_until(lambda: brokers[behind].node.journal.durable_index >= index, "it has stored them")
    assert (brokers[healthy].node.last_index < index) == has_newest_entries
    brokers.lose_power(leader)
    brokers.cut.clear()
    brokers.run_until(lambda: is_served_by(brokers, healthy), "the healthy node serves", within_ms=2_000)
    brokers.submit(2)
    assert has_newest_entries or not brokers[behind].node.elections.started_count
    heal(brokers, works)
    check(brokers)


def test_leadership_is_not_transferred_to_a_node_that_installs() -> None:
    brokers, behind = with_one_behind(6)
    works = holding(brokers, behind)
    brokers.submit(2)
    leader = brokers[brokers.elect()].node
    term = leader.term
    leader.transfer_leadership(behind)
    brokers.run_until(lambda: leader.transfer_target is None, "the transfer has ended")
    assert (leader.is_leader, leader.term) == (True, term)
    heal(brokers, works)
    check(brokers)


def test_leader_elected_during_installation_serves_only_afterwards() -> None:
    """The other survivor never receives TimeoutNow."""
    brokers, behind = with_one_behind(6)
    works, leader = holding(brokers, behind), brokers.elect()
    (healthy,) = brokers.members.keys() - {leader, behind}
    brokers.cut |= {(leader, healthy)}
    brokers.submit(2)
    brokers.lose_power(leader)
    brokers.cut.clear()
    node, broker = brokers[behind].node, brokers[behind].broker
    send = node.send
    node.send = lambda to, data: None if isinstance(raft.decode(data), raft.TimeoutNow) else send(to, data)
    brokers.run_until(lambda: node.is_leader, "it leads")
    for _ in range(100):
        brokers.step()
    assert (node.is_leader, broker.is_serving, broker.leadership.proposer.is_idle) == (True, False, True)
    works[0].is_held = False
    brokers.run_until(lambda: broker.is_serving, "it serves")
    heal(brokers, works)
    check(brokers)


def test_second_snapshot_arrives_during_installation() -> None:
    brokers, behind = with_one_behind(7)
    works = holding(brokers, behind)
    first = brokers[behind].node.commit_queue.pending_snapshot  # type: ignore[union-attr]
    assert first is not None
    brokers.run_until(lambda: works[0].job is not None, "it has begun")
    cut = {(behind, name) for name in brokers.members} | {(name, behind) for name in brokers.members}
    brokers.cut |= cut
    for _ in range(limits.SNAPSHOT_OFFER_HOLD_MS // STEP_MS + 1):
        brokers.step()
    index = brokers.submit(25)
    leader = brokers[brokers.elect()]
    brokers.run_until(lambda: leader.node is not None and leader.node.journal.base_index > first.index + 5, "cut again")
    brokers.cut.clear()
    node = brokers[behind].node
    brokers.run_until(
        lambda: node is not None and node.commit_queue.pending_snapshot not in (None, first), "a second one", 60_000
    )
    assert [name.endswith(".whole") for name in brokers[behind].disk.list(DIRECTORY)] == [True, True]
    for work in works:
        work.is_held = False
    brokers.run_until(lambda: brokers.has_applied(index), "it has caught up")
    assert installed(brokers, behind) == 1
    check(brokers)


def test_log_time_continues_from_snapshot() -> None:
    """A leader that installed a snapshot never proposes a time earlier than the snapshot's."""
    brokers, behind = with_one_behind(8)
    brokers.start(behind)
    brokers.run_until(lambda: installed(brokers, behind) == 1, "installed")
    member = brokers[behind]
    assert member.broker is not None
    state_ms = queries.log_time_ms(member.store.txn)
    member.clock.set_wall_ms(state_ms - 60_000)
    assert member.broker.replica.log_time.now_ms() >= state_ms


def test_subscriber_is_notified_of_gap() -> None:
    brokers, behind = with_one_behind(9)
    works = holding(brokers, behind)
    peer = brokers.peer(behind)
    replies: list[m.Message] = []
    pushes = peer.pushes
    peer.ask(lambda rid: m.Subscribe(rid, None, None), replies.append)
    assert isinstance(replies[0], m.SubscribeReply)
    assert pushes == []
    for work in works:
        work.is_held = False
    brokers.run_until(lambda: installed(brokers, behind) == 1, "installed")
    brokers.run_until(lambda: pushes != [], "a push")
    assert [(push.last, push.events) for push in pushes if isinstance(push, m.Event)] == [(True, [])]
    peer.ask(lambda rid: m.Subscribe(rid, None, [replies[0].index, 0]), replies.append)  # type: ignore[attr-defined]
    assert not replies[1].complete  # type: ignore[attr-defined]
