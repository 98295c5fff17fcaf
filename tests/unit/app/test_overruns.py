"""A handler that keeps running after the broker has ended its attempt."""

import asyncio
from contextlib import suppress

import pytest

from tq import App, CronSpec, Debounce, Retry, TaskFailed, Unique
from tq.testing import memory_broker

HANG_S = 200


class Rig:
    """Runs one task type, whose first call ignores every cancellation for ``hang_s``."""

    def __init__(self, options, hang_s=HANG_S):
        self.app, self.log, self.calls = App(), [], 0
        slots = self.app.limit("slots", concurrency=1)

        async def write(text: str) -> None:
            self.calls += 1
            end = asyncio.get_running_loop().time() + (hang_s if self.calls == 1 else 0)
            while (left := end - asyncio.get_running_loop().time()) > 0:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(left)
            self.log.append(text)

        self.write = self.app.task(name="write", **{"retry": Retry(max_attempts=1), **options(slots)})(write)

    def start(self, broker, **options):
        self.worker = broker.worker(self.app)
        if "queue" in self.write.chosen:
            broker.client.set_queue("limited", concurrency=1)
        broker.use(self.app)
        handle = self.write.options(**options).submit("old")
        broker.advance(2)
        return handle

    def finish(self, broker):
        """Let the first call return, because its loop's thread would otherwise outlive the test."""
        broker.advance(HANG_S)

    def find_problem(self):
        return self.worker.core.attempts.overruns.find_problem()


KEYS = {
    "order key": lambda slots: {"order_key": "k"},
    "debounce": lambda slots: {"unique": Debounce("k", seconds=1)},
    "unique key": lambda slots: {"unique": "k"},
    "concurrency key": lambda slots: {"concurrency_key": "k"},
    "named limit": lambda slots: {"limits": [slots]},
    "keyed limit": lambda slots: {"limits": [slots.per("k")]},
    "queue concurrency": lambda slots: {"queue": "limited"},
}
each_key = pytest.mark.parametrize("options", KEYS.values(), ids=KEYS)


@each_key
@pytest.mark.parametrize("ending", ["timeout", "deadline", "grace"])
def test_next_task_waits_for_the_handler(options, ending):
    rig = Rig(options)
    with memory_broker() as broker:
        old = rig.start(broker, **({} if ending == "grace" else {ending: 5}))
        if ending == "grace":
            old.cancel(grace=3)
        broker.advance(100)
        assert old.status().state == ("cancelled" if ending == "grace" else "dead")
        assert rig.find_problem() is None

        new = rig.write.submit("new")
        broker.advance(50)
        assert rig.find_problem() is None
        broker.advance(30)
        assert "'write'" in rig.find_problem()
        for handle in (old, new):
            assert "handler 'write'" in handle.explain().why
        assert old.id.replace("-", "") in new.explain().why.replace("-", "")

        new.result(timeout=HANG_S - 180 + 2)
        assert (rig.log, rig.find_problem()) == (["old", "new"], None)


@each_key
def test_own_retry_waits_for_the_handler(options):
    rig = Rig(options)
    with memory_broker() as broker:
        handle = rig.start(broker, timeout=5, retry=Retry(max_attempts=2))
        broker.advance(100)
        assert (rig.calls, rig.find_problem() is None) == (1, False)
        assert "handler 'write'" in handle.explain().why
        handle.result()


@each_key
def test_deadline_ends_a_task_that_waits_for_its_own_handler(options):
    rig = Rig(options)
    with memory_broker() as broker:
        handle = rig.start(broker, timeout=5, deadline=60, retry=Retry(max_attempts=2))
        with pytest.raises(TaskFailed):
            handle.result(timeout=60)
        rig.finish(broker)


@each_key
def test_handler_that_stops_frees_its_keys_immediately(options):
    rig = Rig(options, hang_s=5)
    with memory_broker() as broker:
        rig.start(broker, timeout=4)
        broker.advance(4)
        rig.write.submit("new").result(timeout=2)


@each_key
def test_keys_outlast_the_task_and_end_with_the_session(options):
    rig = Rig(options)
    with memory_broker() as broker:
        old = rig.start(broker, timeout=5)
        broker.advance(10)
        broker.client.purge(old.id)
        new = rig.write.submit("new")
        broker.advance(40)
        assert rig.log == []
        assert "handler" in new.explain().why
        rig.worker.kill()
        broker.worker(rig.app)
        new.result(timeout=120)
        rig.finish(broker)


@pytest.mark.parametrize("options", [{}, {"unique": Unique("k", during="pending")}, {"rate_key": "k"}], ids=str)
def test_task_without_an_exclusive_key_is_retried_meanwhile(options):
    rig = Rig(lambda _slots: options)
    with memory_broker() as broker:
        rig.start(broker, timeout=5, retry=Retry(max_attempts=2)).result(timeout=30)
        rig.finish(broker)


@pytest.mark.parametrize(("overlap", "waits"), [("skip", True), ("queue", True), ("cancel", True), ("allow", False)])
def test_schedule_waits_for_the_handler(overlap, waits):
    rig = Rig(lambda _slots: {"timeout": 5}, hang_s=400)
    with memory_broker() as broker:
        rig.worker = broker.worker(rig.app)
        broker.client.set_cron_spec(CronSpec("sync", "* * * * *", rig.write.spec("run"), overlap=overlap))
        broker.advance(350)
        assert (rig.calls == 1, rig.find_problem() is not None) == (waits, waits)
        broker.advance(200)
        assert rig.calls > 1
