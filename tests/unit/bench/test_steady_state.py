"""The steady-state benchmark accepts a result only if purging and tombstone expiry kept pace."""

from types import SimpleNamespace

import pytest

from tq.bench import steady_state
from tq.bench.steady_state import Load, Retention
from tq.devserver.processes import ProcessFailed
from tq.errors import NotFound

RETENTION = Retention(finished_keep_tasks=5_000, tombstone_keep_ms=1_000)


class SlowCleaner:
    """A broker and a clock. It completes tasks immediately, but removes them only at the given rates per second."""

    def __init__(self, purge_rate, expiry_rate):
        self.rates = purge_rate, expiry_rate
        self.now = self.completed = self.purged = self.expired = 0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        self.purged = min(self.purged + self.rates[0] * seconds, max(0, self.completed - RETENTION.finished_keep_tasks))
        self.expired = min(self.expired + self.rates[1] * seconds, self.purged)

    def submit_many(self, specs):
        self.completed += len(specs)
        self.sleep(len(specs) / 10_000)
        return [SimpleNamespace(id=self.completed)]

    def get(self, id, parts):
        if id <= self.purged:
            raise NotFound("no such task", detail={"purged": id > self.expired})

    def stats(self):
        events = [["default", "completed", self.completed], ["default", "purged", round(self.purged)]]
        return {"events": events}


def measure(monkeypatch, purge_rate, expiry_rate):
    broker = SlowCleaner(purge_rate, expiry_rate)
    monkeypatch.setattr(steady_state, "time", broker)
    monkeypatch.setattr(steady_state.host_info, "read_cpu_seconds", lambda _pid: broker.now)
    return Load(SimpleNamespace(client=broker, broker=SimpleNamespace(pid=1)), RETENTION).measure_steady_state(10)


@pytest.mark.parametrize(("purge_rate", "expiry_rate"), [(2_000, 50_000), (50_000, 2_000)])
def test_throughput_is_that_of_the_slowest_job(monkeypatch, purge_rate, expiry_rate):
    assert measure(monkeypatch, purge_rate, expiry_rate).per_second == pytest.approx(2_000, rel=0.06)


@pytest.mark.parametrize(("purge_rate", "expiry_rate"), [(0, 50_000), (50_000, 0), (50_000, 10)])
def test_no_result_without_a_steady_state(monkeypatch, purge_rate, expiry_rate):
    with pytest.raises(ProcessFailed):
        measure(monkeypatch, purge_rate, expiry_rate)
