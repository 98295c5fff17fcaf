"""Tests for merging small submissions."""

from typing import Any

import pytest

from tq import limits
from tq.broker.leader.submit_batching import SMALL_TASKS_MAX, Proposal, merge_submissions
from tq.errors import BrokerUnavailable
from tq.statemachine.commands import SessionClose, Submit

CLOSE = SessionClose(bytes(16))


class Requests:
    """Named commands, and the result that each received."""

    def __init__(self) -> None:
        self.commands: list[Proposal] = []
        self.answers: dict[str, list[tuple[object, int]]] = {}

    def ask(self, name: str, command: Any) -> None:
        answers = self.answers[name] = []
        self.commands.append(Proposal(command, 1, 1, lambda answer, index: answers.append((answer, index))))

    def merge(self) -> list[tuple[Any, Any]]:
        return list(zip(*merge_submissions(self.commands), strict=True))

    def submit(self, name: str, count: int, atomic: bool = False) -> None:
        self.ask(name, Submit([f"{name}{number}".encode() for number in range(count)], atomic))


@pytest.fixture
def requests() -> Requests:
    return Requests()


def test_adjacent_submissions_merge_and_get_their_own_results(requests):
    requests.submit("a", 1)
    requests.submit("b", 3)
    requests.submit("c", 1)
    ((command, done),) = requests.merge()
    assert command == Submit([b"a0", b"b0", b"b1", b"b2", b"c0"])
    done([1, 2, 3, 4, 5], 7)
    assert requests.answers == {"a": [([1], 7)], "b": [([2, 3, 4], 7)], "c": [([5], 7)]}


def test_command_order_is_preserved(requests):
    requests.submit("a", 1)
    requests.ask("close", CLOSE)
    requests.submit("b", 1)
    requests.submit("c", 1)
    assert [command for command, _ in requests.merge()] == [Submit([b"a0"]), CLOSE, Submit([b"b0", b"c0"])]


def test_error_goes_to_every_submission(requests):
    requests.submit("a", 1)
    requests.submit("b", 2)
    error = BrokerUnavailable("lost")
    requests.merge()[0][1](error, 0)
    assert requests.answers == {"a": [(error, 0)], "b": [(error, 0)]}


def test_atomic_and_large_submissions_are_not_merged(requests):
    requests.submit("a", 2)
    requests.submit("atomic", 2, atomic=True)
    requests.submit("large", SMALL_TASKS_MAX + 1)
    requests.submit("b", SMALL_TASKS_MAX)
    merged = requests.merge()
    assert [command.atomic for command, _ in merged] == [False, True, False, False]
    assert [len(command.specs) for command, _ in merged] == [2, 2, SMALL_TASKS_MAX + 1, SMALL_TASKS_MAX]
    merged[1][1]([0, 0], 3)
    assert requests.answers["atomic"] == [([0, 0], 3)]


def test_merged_submission_respects_the_batch_limit(requests):
    clients = limits.BATCH_TASKS_MAX // SMALL_TASKS_MAX + 2
    for number in range(clients):
        requests.submit(str(number), SMALL_TASKS_MAX)
    merged = requests.merge()
    sizes = [len(command.specs) for command, _ in merged]
    assert max(sizes) <= limits.BATCH_TASKS_MAX
    assert sum(sizes) == clients * SMALL_TASKS_MAX
    for command, done in merged:
        done(command.specs, 1)
    for number in range(clients):
        ((answer, _),) = requests.answers[str(number)]
        assert answer == [f"{number}{item}".encode() for item in range(SMALL_TASKS_MAX)]


def test_original_lists_are_not_modified(requests):
    requests.submit("a", 1)
    requests.submit("b", 1)
    requests.merge()
    assert [proposal.command.specs for proposal in requests.commands] == [[b"a0"], [b"b0"]]


def test_wrong_result_count_stops_the_node(requests):
    requests.submit("a", 1)
    requests.submit("b", 1)
    with pytest.raises(AssertionError, match="one result for each"):
        requests.merge()[0][1]([0], 1)
