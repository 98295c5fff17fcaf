"""Tests for replacing a member's data directory, on the leader of a simulated Raft group."""

from typing import Any

import pytest
import structlog

from tests.simulation.cluster.group import SimGroup
from tq.broker.leader import node_replacement
from tq.broker.leader.node_replacement import NodeReplacement
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError

NEW = b"n" * 16


class Requests:
    def __init__(self, size: int = 3) -> None:
        self.group = SimGroup(1, size)
        self.group.start_all()
        self.leader = self.group.elect()
        self.others = [name for name in self.group.members if name != self.leader]
        self.reachable = set(self.others)
        self.answers: list[dict[str, Any] | TqError] = []
        self.replacing = self.at(self.leader)

    def at(self, name: str) -> NodeReplacement:
        log = structlog.get_logger("test")
        node = self.group.node(name)
        return NodeReplacement(node, name, b"c" * 16, self.reachable, lambda: self.wake(name), log)

    def wake(self, name: str) -> None:
        self.group.members[name].wake_ms = self.group.now_ms

    def lose(self, name: str) -> None:
        self.group.kill(name)
        self.reachable.discard(name)

    def ask(self, name: object, incarnation: object = NEW) -> None:
        self.replacing.replace(name, incarnation, self.answers.append)


def test_response_waits_for_the_commit_and_is_idempotent() -> None:
    requests = Requests()
    lost, other = requests.others
    requests.lose(lost)
    requests.ask(lost, None)
    assert requests.answers.pop() == {}
    requests.ask(lost)
    requests.ask(lost)  # From another connection, after a timeout.
    assert requests.answers == []
    requests.group._exit_notices.clear()
    node = requests.group.node(requests.leader)
    requests.group.requests.on_proposal(node.term, node.last_index + 1, b"")
    requests.group.run_until(lambda: bool(requests.replacing.run_once() or requests.answers), 3_000, "an answer")
    first, second = requests.answers
    assert first == second
    assert isinstance(first, dict)
    assert first["cluster"] == b"c" * 16
    assert first["members"][lost] == NEW
    assert first["members"][other] == requests.group.members[other].incarnation
    assert node.membership.records[lost].index == first["index"] <= node.commit_queue.commit_index
    requests.ask(lost)
    assert requests.answers[2] == first
    assert len(requests.answers) == 3


def test_waiting_requests_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_replacement, "WAITING_MAX", 1)
    requests = Requests()
    requests.lose(requests.others[0])
    requests.ask(requests.others[0])
    with pytest.raises(Backpressure):
        requests.ask(requests.others[0])
    assert requests.answers == []


@pytest.mark.parametrize("incarnation", [None, NEW])
def test_unsafe_replacement_is_rejected_with_a_reason(incarnation: bytes | None) -> None:
    requests = Requests()
    lost, other = requests.others
    last_index = requests.group.node(requests.leader).last_index
    with pytest.raises(InvalidRequest, match="running with its current data directory"):
        requests.ask(lost, incarnation)
    with pytest.raises(InvalidRequest, match="is the leader"):
        requests.ask(requests.leader, incarnation)
    with pytest.raises(InvalidRequest, match="member: n1, n2, n3"):
        requests.ask("n9", incarnation)
    requests.lose(lost)
    requests.reachable.discard(other)
    with pytest.raises(InvalidRequest, match=r"at least 2 .*reachable now: n.\)"):
        requests.ask(lost, incarnation)
    with pytest.raises(NotLeader):
        requests.at(other).replace(lost, incarnation, requests.answers.append)
    requests.group.run(50)
    assert requests.group.node(requests.leader).last_index == last_index
    assert requests.answers == []


@pytest.mark.parametrize(("name", "incarnation"), [(1, NEW), (None, NEW), ("n2", b"short"), ("n2", "text")])
def test_invalid_argument_types_are_rejected(name: object, incarnation: object) -> None:
    with pytest.raises(InvalidRequest):
        Requests().ask(name, incarnation)


def test_change_in_progress_takes_precedence() -> None:
    requests = Requests(5)
    first, second, *_ = requests.others
    requests.lose(first)
    requests.lose(second)
    requests.ask(first)
    with pytest.raises(Backpressure):
        requests.ask(second)


def test_waiting_requests_fail_on_lost_leadership() -> None:
    requests = Requests()
    lost, _ = requests.others
    requests.lose(lost)
    requests.ask(lost)
    requests.replacing.on_leadership_lost()
    requests.replacing.on_leadership_lost()
    [answer] = requests.answers
    assert isinstance(answer, NotLeader)
