"""An app on the test broker whose task records when it starts and stops, for tests of cancellation and retry."""

from contextlib import contextmanager
from datetime import timedelta

import trio

from tq import App, Fatal, Retry
from tq.testing import memory_broker

ONCE = Retry(max_attempts=1)
WORK_S = 5
STOP_S_MAX = 15


class Shop:
    """``work`` takes WORK_S seconds, needs ``stop_s`` seconds to stop, and fails while its name is in ``broken``."""

    def __init__(self):
        self.app, self.broken = App(runtime="asyncio"), set()
        self.started_s, self.stopped_s = {}, {}
        self._is_closing = False

        @self.app.task(name="work", runtime="trio", retry=ONCE)
        async def work(name: str, stop_s: float) -> str:
            self.started_s[name] = self.now_s
            try:
                await trio.sleep(WORK_S)
            except trio.Cancelled:
                with trio.CancelScope(shield=not self._is_closing):
                    await trio.sleep(stop_s)
                self.stopped_s[name] = self.now_s
                raise
            if name in self.broken:
                raise Fatal(f"{name} is broken")
            return name

        self.work = work

    def call(self, name, stop_s=3, **options):
        return self.work.options(tags=[name], **options).task(name, stop_s)

    def returns(self, build, **options):
        return self.app.task(name="returns", retry=ONCE, **options)(lambda: build())

    def awaits(self, build):
        return self.app.durable_task(name="awaits", retry=ONCE)(lambda: build().result())

    def find(self, name):
        (task,) = self.client.list_all(tag=name)
        return self.app.handle(task.id)

    def at(self, seconds):
        return self._start + timedelta(seconds=seconds)

    @property
    def now_s(self):
        return (self.broker.now - self._start).total_seconds()

    @contextmanager
    def running(self):
        with memory_broker(lease=600) as self.broker:
            self.client, self.advance, self._start = self.broker.client, self.broker.advance, self.broker.now
            self.broker.run(self.app, concurrency=8)
            yield self
            # The test broker would abandon the event loop of a handler that is still stopping.
            self._is_closing = True
            self.advance(STOP_S_MAX)
