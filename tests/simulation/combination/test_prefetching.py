"""Every kind of named limit, with every event that can reach its prefetched tasks."""

import pytest
import trio

from tq import App, Finished, Snooze
from tq.testing import memory_broker

COUNT, SLOTS = 80, 2
AMPLE = {"rate": "100000/s", "quota": "100000/d", "concurrency": 1_000}
SCARCE = {"rate": "1/m", "quota": "1/d", "concurrency": 1}
LIMITS = [(kind, key) for kind in AMPLE for key in (None, "acme")]


class Service:
    """Workers that prefetch from a backlog of short tasks."""

    def __init__(self, broker, kind, key, *, workers=2, seconds=0.002, has_hook=False):
        self.broker, self.client, self.kind, self.key = broker, broker.client, kind, key
        self.started, self.hooked, self.overlaps, self.running = [], [], [], 0
        self.seconds, self.is_rejected = seconds, False
        app = App(runtime="trio")
        limit = app.limit("api", **{kind: AMPLE[kind]})

        @app.task(name="call", limits=[limit.per(key) if key else limit])
        async def call(n: int) -> int:
            if self.is_rejected:
                self.is_rejected = False
                raise Snooze(5, pause=limit)
            self.started.append(n)
            self.running += 1
            self.overlaps.append(self.running)
            await trio.sleep(self.seconds)
            self.running -= 1
            return -n

        def hook(task: Finished[int], n: int) -> None:
            self.hooked.append((n, task.result))

        if has_hook:
            app.on_finished(call, name="hook", queue="default")(hook)
        self.workers = [broker.run(app, concurrency=SLOTS) for _ in range(workers)]
        for worker in self.workers:
            worker.core.prefetch._limit = 250  # Simulated workers do not prefetch by default.
        broker.run_until_idle()
        call.submit_many([(n,) for n in range(COUNT)])

    @property
    def prefetched(self):
        return sum(len(worker.core.prefetch) for worker in self.workers)

    def count_starts(self, seconds):
        self.overlaps.clear()
        self.broker.advance(seconds)
        return len(self.overlaps)


def pause(s):
    s.client.pause_limit("api", 5)
    assert s.count_starts(1) == 0


def reject_a_call(s):
    s.is_rejected = True
    assert s.count_starts(1) < 2 * SLOTS  # The other slots become free at the same instant.


def lower(s):
    s.client.set_limit("api", key=s.key, **{s.kind: SCARCE[s.kind]})
    starts = s.count_starts(0.02)
    assert set(s.overlaps) == {1} if s.kind == "concurrency" else starts == 0
    s.client.unset_limit("api", key=s.key)


def slow_down(s):
    s.seconds = 1
    assert (s.count_starts(0.5), s.prefetched) == (2 * SLOTS, 0)
    assert s.client.limits("api")[0].running == 2 * SLOTS
    s.seconds = 0.002


def stop_a_worker(s):
    s.workers[0].stop()


@pytest.mark.parametrize("event", [pause, reject_a_call, lower, slow_down, stop_a_worker])
@pytest.mark.parametrize(("kind", "key"), LIMITS)
def test_limit_holds_and_charges_each_task_once(kind, key, event):
    with memory_broker() as broker:
        service = Service(broker, kind, key)
        while service.prefetched <= 4 * SLOTS:
            assert len(service.started) < COUNT / 2
            broker.advance(0.002)
        event(service)
        broker.run_until_done()
        assert sorted(service.started) == list(range(COUNT))
        (limit,) = broker.client.limits("api", key=key)
        assert limit.running == 0
        assert kind != "quota" or (limit.keys[0] if key else limit).used == COUNT


@pytest.mark.parametrize(("kind", "key"), LIMITS)
def test_tasks_and_their_hooks_share_entries(kind, key, monkeypatch):
    with memory_broker() as broker:
        service = Service(broker, kind, key, workers=1, seconds=0, has_hook=True)
        monkeypatch.setattr("tq.app.hooks.Hook._fetch_watched", None)  # The grant has the watched task.
        first_index = broker.client.last_index
        broker.advance(1)
        assert sorted(service.hooked) == [(n, -n) for n in range(COUNT)]
        # The hooks' grants have advanced the client, so that their own reads are not stale.
        assert 0 < broker.client.last_index - first_index < COUNT / SLOTS / 2
