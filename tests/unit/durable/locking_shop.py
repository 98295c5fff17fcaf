"""A shop whose orders hold locks, for the tests of ``finally`` and ``with``."""

from collections import defaultdict
from contextlib import asynccontextmanager, contextmanager
from inspect import iscoroutinefunction

from tq import App, current, step
from tq.testing import memory_broker

HOUR = 3600
ALWAYS = 99


class Declined(Exception):
    pass


class Shop:
    """Steps that log their calls. ``failures`` has the errors that each of them raises next."""

    def __init__(self, runtime="asyncio"):
        self.app, self.log = App(runtime=runtime), []
        self.failures, self.ids = defaultdict(list), defaultdict(set)
        self.calls = 0
        for name in ("lock", "collect", "unlock", "mail"):
            self._declare(name)

    def _declare(self, name):
        def perform(item=""):
            self.log.append(f"{name}{item}")
            self.ids[f"{name}{item}"].add(current().step_id)
            self.check(f"{name}{item}")
            return {"name": name}

        async def aperform(item=""):
            return perform(item)

        setattr(self, name, step(name=name)(perform))
        setattr(self, f"a{name}", step(name=name)(aperform))

    def check(self, name):
        if self.failures[name]:
            raise self.failures[name].pop()

    @contextmanager
    def locked(self, item=""):
        self.lock(item)
        try:
            yield
        finally:
            self.unlock(item)

    @asynccontextmanager
    async def alocked(self, item=""):
        await self.alock(item)
        try:
            yield
        finally:
            await self.aunlock(item)

    def declare(self, body, **options):
        def task():
            self.calls += 1
            body(self)

        async def atask():
            self.calls += 1
            await body(self)

        return self.app.durable_task(name="order", **options)(atask if iscoroutinefunction(body) else task)

    def run(self, body, **options):
        with memory_broker() as broker:
            task = self.declare(body, **options)
            broker.run(self.app)
            handle = task.submit()
            broker.advance(HOUR)
            assert {name for name, ids in self.ids.items() if len(ids) > 1} == set()
            return handle.status()


def fail(shop, name, error, times):
    shop.failures[name] = [error() for _ in range(times)]
