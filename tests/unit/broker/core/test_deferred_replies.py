"""Tests for responses that are sent after the handler has returned."""

import pytest

from tq.broker.core.deferred_replies import make_responder, run_or_send_error
from tq.errors import NotFound, TqError
from tq.protocol import messages as m


class Recorder:
    """A fake connection that records what is sent."""

    def __init__(self) -> None:
        self.sent: list[object] = []

    def send(self, message: m.Message) -> None:
        self.sent.append(message)

    def send_error(self, rid: int, error: TqError) -> None:
        self.sent.append((rid, error))


@pytest.fixture
def connection():
    return Recorder()


def test_result_becomes_a_reply(connection):
    decided = make_responder(connection, 5, lambda answer, index: m.SubmitReply(5, index, answer))
    decided([0], 77)
    decided([1])
    assert connection.sent == [m.SubmitReply(5, 77, [0]), m.SubmitReply(5, 0, [1])]


def test_error_is_sent_without_building_a_reply(connection):
    error = NotFound("gone")
    make_responder(connection, 5, lambda answer, index: pytest.fail("a reply"))(error, 77)
    assert connection.sent == [(5, error)]


def test_deferred_step_responds_or_sends_its_error(connection):
    error = NotFound("gone")

    def fail() -> None:
        raise error

    run_or_send_error(connection, 5, lambda: connection.send(m.PingReply(5, 1)))
    run_or_send_error(connection, 6, fail)
    assert connection.sent == [m.PingReply(5, 1), (6, error)]


def test_unexpected_exception_propagates(connection):
    with pytest.raises(ZeroDivisionError):
        run_or_send_error(connection, 5, lambda: 1 // 0)
    assert connection.sent == []
