"""Tests for the load generators."""

import threading
import time
from pathlib import Path

import pytest

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tests.unit.client.sync_support import TASK
from tq.bench import load_generators
from tq.protocol import messages as m

PLAN = load_generators.LoadPlan("", "bench.noop", Path("gate"), 1.0, 10, 4, b"x" * 100, 150)


def test_build_specs_returns_one_batch() -> None:
    batch = load_generators.build_specs(PLAN)
    assert len(batch) == 10
    assert (batch[0].type, batch[0].priority, batch[0].payload) == ("bench.noop", 150, PLAN.payload)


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
