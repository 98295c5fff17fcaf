"""Tests for replacing a member's data directory, on the leader of a simulated Raft group."""

from __future__ import annotations

from typing import Any

import pytest
import structlog

from tests.simulation.cluster.group import SimGroup
from tq.broker.leader import node_replacement
from tq.broker.leader.node_replacement import NodeReplacement
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError

NEW = b"n" * 16


class Asked:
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
    asked = Asked()
    lost, other = asked.others
    asked.lose(lost)
    asked.ask(lost, None)
    assert asked.answers.pop() == {}
    asked.ask(lost)
    asked.ask(lost)  # From another connection, after a timeout.
    assert asked.answers == []
    asked.group._ends.clear()
    node = asked.group.node(asked.leader)
    asked.group.promises.proposed(node.term, node.last_index + 1, b"")
    asked.group.run_until(lambda: bool(asked.replacing.run_once() or asked.answers), 3_000, "an answer")
    first, second = asked.answers
    assert first == second
    assert isinstance(first, dict)
    assert first["cluster"] == b"c" * 16
    assert first["members"][lost] == NEW
    assert first["members"][other] == asked.group.members[other].incarnation
    assert node.membership.records[lost].index == first["index"] <= node.commit_queue.commit_index
    asked.ask(lost)
    assert asked.answers[2] == first
    assert len(asked.answers) == 3


def test_waiting_requests_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_replacement, "WAITING_MAX", 1)
    asked = Asked()
    asked.lose(asked.others[0])
    asked.ask(asked.others[0])
    with pytest.raises(Backpressure):
        asked.ask(asked.others[0])
    assert asked.answers == []


@pytest.mark.parametrize("incarnation", [None, NEW])
def test_unsafe_replacement_is_rejected_with_a_reason(incarnation: bytes | None) -> None:
    asked = Asked()
    lost, other = asked.others
    last_index = asked.group.node(asked.leader).last_index
    with pytest.raises(InvalidRequest, match="running with its current data directory"):
        asked.ask(lost, incarnation)
    with pytest.raises(InvalidRequest, match="is the leader"):
        asked.ask(asked.leader, incarnation)
    with pytest.raises(InvalidRequest, match="member: n1, n2, n3"):
        asked.ask("n9", incarnation)
    asked.lose(lost)
    asked.reachable.discard(other)
    with pytest.raises(InvalidRequest, match=r"at least 2 .*reachable now: n.\)"):
        asked.ask(lost, incarnation)
    with pytest.raises(NotLeader):
        asked.at(other).replace(lost, incarnation, asked.answers.append)
    asked.group.run(50)
    assert asked.group.node(asked.leader).last_index == last_index
    assert asked.answers == []


@pytest.mark.parametrize(("name", "incarnation"), [(1, NEW), (None, NEW), ("n2", b"short"), ("n2", "text")])
def test_invalid_argument_types_are_rejected(name: object, incarnation: object) -> None:
    with pytest.raises(InvalidRequest):
        Asked().ask(name, incarnation)


def test_change_in_progress_takes_precedence() -> None:
    asked = Asked(5)
    first, second, *_ = asked.others
    asked.lose(first)
    asked.lose(second)
    asked.ask(first)
    with pytest.raises(Backpressure):
        asked.ask(second)


def test_waiting_requests_fail_on_lost_leadership() -> None:
    asked = Asked()
    lost, _ = asked.others
    asked.lose(lost)
    asked.ask(lost)
    asked.replacing.on_leadership_lost()
    asked.replacing.on_leadership_lost()
    [answer] = asked.answers
    assert isinstance(answer, NotLeader)
