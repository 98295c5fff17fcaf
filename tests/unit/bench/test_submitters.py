"""The cheap generator sends the codec's own requests, and counts only the tasks that the broker created."""

import select
import time
import uuid
from collections.abc import Callable

import pytest

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tq.bench.submitters import Connection, Requests, TaskCaller, submit_concurrently
from tq.errors import Backpressure, to_wire
from tq.model import task_spec
from tq.net.options import ConnectionOptions
from tq.protocol import codec
from tq.protocol import messages as m

SPEC = task_spec.Spec(b"", "bench.noop", b"x" * 100)


@pytest.mark.parametrize(
    "spec", [SPEC, SPEC._replace(payload=b"\0\1\0\0" * 20_000), SPEC._replace(priority=7, timeout_ms=65_536)]
)
def test_requests_are_the_codecs_own_with_distinct_ids(spec: task_spec.Spec) -> None:
    requests, rids, ids = Requests(spec), [], []
    for _ in range(50):
        rid, frame = requests.build()
        assert frame == codec.encode(m.SubmitTask(rid, [task_spec.encode(spec._replace(id=requests.last_task_id))]))
        rids.append(rid)
        ids.append(requests.last_task_id)
    assert len(set(rids)) == 50
    assert ids == sorted(set(ids))
    assert {uuid.UUID(bytes=id).version for id in ids} == {7}


def test_each_callers_last_submission_is_awaited_but_not_counted() -> None:
    requests = Requests(SPEC)
    with FakeBroker(reply_created) as broker:
        callers = [TaskCaller(ConnectionOptions(broker.address), requests) for _ in range(3)]
        durations = submit_concurrently(callers, time.monotonic() + 0.05)
        assert len(broker.requests) == len(durations) + 3


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (lambda request: m.SubmitReply(request.rid, 5, [[1, 2, bytes(16), None]]), "not created"),
        (lambda request: m.ErrorReply(request.rid, to_wire(Backpressure("busy"))), "not created"),
        (lambda _request: m.ErrorReply(None, to_wire(Backpressure("busy"))), "answers no request"),
    ],
)
def test_task_that_was_not_created_is_an_error(answer: Callable[[m.Message], m.Message], error: str) -> None:
    with FakeBroker(answer) as broker:
        caller = TaskCaller(ConnectionOptions(broker.address), Requests(SPEC))
        with caller.socket, pytest.raises(ConnectionError, match=error):
            submit_concurrently([caller], time.monotonic())


def test_responses_that_arrive_in_pieces_are_matched_to_their_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.bench.submitters.RECEIVE_BYTES", 3)
    requests, responses = Requests(SPEC), []
    with FakeBroker(reply_created) as broker:
        connection = Connection(ConnectionOptions(broker.address))
        with connection.socket:
            for time_s in range(5):
                connection.submit(*requests.build(), time_s)
            while len(responses) < 5:
                assert select.select([connection.socket], [], [], 30)[0]
                responses += connection.receive()
    assert sorted(responses) == [(time_s, None) for time_s in range(5)]
