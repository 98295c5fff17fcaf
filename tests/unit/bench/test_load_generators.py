"""Tests for the load generators, including their raw protocol connection against the broker's codec."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from pathlib import Path

import pytest

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tests.unit.client.sync_support import TASK
from tq.bench import load_generators
from tq.model import task_spec
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, BrokerConnection

PLAN = load_generators.LoadPlan("", "bench.noop", Path("gate"), 1.0, 10, 4, b"x" * 100, 150)


def test_encoded_specs_are_valid_and_have_increasing_ids() -> None:
    raws = list(itertools.islice(load_generators.iter_encoded_specs(PLAN), 50))
    specs = [task_spec.parse(raw) for raw in raws]
    assert {one.type for one in specs} == {"bench.noop"}
    assert {one.payload for one in specs} == {PLAN.payload}
    ids = [one.id for one in specs]
    assert ids == sorted(set(ids))
    assert all(id[6] >> 4 == 7 and id[8] >> 6 == 2 for id in ids), "UUIDv7"


def test_build_specs_returns_one_batch() -> None:
    batch = load_generators.build_specs(PLAN)
    assert len(batch) == 10
    assert (batch[0].type, batch[0].priority, batch[0].payload) == ("bench.noop", 150, PLAN.payload)


class Peer:
    """A fake broker that responds to HELLO and to submissions."""

    def __init__(self, items: list[object]) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.submitted: list[bytes] = []
        self._items = items
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        sock, _ = self.listener.accept()
        protocol = BrokerConnection()
        with sock:
            while data := sock.recv(65_536):
                protocol.receive_data(data)
                while (message := protocol.next_event()) is not NEED_DATA:
                    sock.sendall(protocol.send(self._answer(message)))

    def _answer(self, message: object) -> m.Message:
        if isinstance(message, m.Hello):
            return m.HelloReply(message.rid, 1, [], {}, 0, bytes(16), "n", None, "tq", 0)
        assert isinstance(message, m.SubmitTask), message
        self.submitted += message.specs
        return m.SubmitReply(message.rid, 5, self._items)

    def close(self) -> None:
        self._thread.join()
        self.listener.close()


def submit_once(items: list[object]) -> tuple[Peer, bytes]:
    peer = Peer(items)
    connection = load_generators._Connection(peer.address)
    try:
        connection.submit(next(load_generators.iter_encoded_specs(PLAN)), 9)
        while (frame := connection.receive()) is None:
            pass
        return peer, frame
    finally:
        connection.socket.close()
        peer.close()


def test_broker_parses_a_raw_submission() -> None:
    peer, frame = submit_once([0])
    load_generators._check_created(frame)
    assert task_spec.parse(peer.submitted[0]).type == "bench.noop"


def test_submission_that_was_not_created_is_an_error() -> None:
    _, frame = submit_once([[1, 2, bytes(16), None]])
    with pytest.raises(ConnectionError, match="not created"):
        load_generators._check_created(frame)


def test_generator_waits_for_the_start_time_in_its_gate_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    gate = tmp_path / "gate"
    plan = load_generators.LoadPlan("", "t", gate, 2.0, 1, 1, b"", 150)
    start = time.monotonic() + 0.05
    opened = threading.Timer(0.02, lambda: gate.with_suffix(".draft").rename(gate))
    gate.with_suffix(".draft").write_text(repr(start), "ascii")
    opened.start()
    assert plan.wait_for_start() == start + 2.0
    assert time.monotonic() >= start
    assert capsys.readouterr().out == "ready\n"
    opened.join()


@pytest.mark.parametrize("kind", ["one", "reads"])
def test_single_call_loads_count_every_request(kind: str, tmp_path: Path) -> None:
    def answer(request: m.Message) -> m.Message:
        match request:
            case m.SubmitTask():
                return reply_created(request)
            case m.GetTask():
                return m.GetReply(request.rid, 1, TASK)
            case _:
                assert isinstance(request, m.Stats)
                return m.StatsReply(request.rid, 1, {})

    gate = tmp_path / "gate"
    gate.write_text(repr(time.monotonic()), "ascii")
    with FakeBroker(answer) as broker:
        plan = load_generators.LoadPlan(broker.address, "t", gate, 0.1, 1, 1, b"", 150)
        count, times = load_generators.KINDS[kind](plan)
        requests = [type(request) for request in broker.requests[1:]]
    assert count == len(times) == len(requests) > 0
    assert set(requests) == {m.SubmitTask if kind == "one" else m.GetTask}
