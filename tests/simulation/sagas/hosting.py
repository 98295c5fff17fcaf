"""Random nested sagas that create resources at a mock provider, which keeps a ledger.

Every saga and resource has a path such as ``3/0/1``, whose first part is the number of its order. A saga's behaviour
follows from its path and the seed, so that replays repeat it. Some sagas hold a lock, which ``finally`` releases.

The provider creates a resource some time after the request, whether or not the caller is still waiting.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import NamedTuple

from tq import App, Fatal, Retry, first, group, sleep, step

KEYS = 2
DEPTH_MAX = 2
PATTERNS = ("single", "gather", "task group", "group", "chain", "fan-out", "first", "timeout", "returned")
BUGS = ("start", "step", "end")
LATENCY_S_MAX = 8  # Shorter than the lease, which is the bound of the guarantee.


class UnlockError(ConnectionError):
    pass


class Effect(NamedTuple):
    verb: str
    path: str


class Provider:
    """Applies each request after its latency. A repeated request joins the first one, as with an idempotency key."""

    def __init__(self, seed: int, now: Callable[[], float]) -> None:
        self._random, self._now = Random(seed), now
        self._effects: list[tuple[float, Effect]] = []
        self._created_at: dict[str, float] = {}

    @property
    def ledger(self) -> list[Effect]:
        return [effect for _at, effect in sorted(self._effects, key=lambda item: item[0])]

    def apply_now(self, verb: str, path: str) -> None:
        self._effects.append((self._now(), Effect(verb, path)))

    async def create(self, path: str) -> None:
        if path not in self._created_at:
            latency = self._random.random() * self._random.choice([0.5, 0.5, LATENCY_S_MAX])
            self._created_at[path] = self._now() + latency
            self._effects.append((self._created_at[path], Effect("create", path)))
        await asyncio.sleep(max(0, self._created_at[path] - self._now()) + self._random.random() / 2 + 0.01)


def order_of(path: str) -> int:
    return int(path.partition("/")[0])


def key_of(path: str) -> str:
    return f"environment-{order_of(path) % KEYS}"


class Hosting:
    def __init__(self, seed: int, now: Callable[[], float], *, wait_for_cleanup: bool) -> None:
        self.app = app = App()
        self.provider = provider = Provider(seed, now)
        self._seed = seed
        self.bug: str | None = None  # One of ``BUGS`` while a bad deploy lasts.
        outages, retry = Random(seed), Retry(max_attempts=2, backoff_base=1)
        tagged = {"tags": lambda path: [path]}

        @app.task(
            name="delete",
            retry=Retry(max_attempts=50, backoff_base=1),
            order_key=key_of if seed % 2 else None,
            **tagged,
        )
        async def delete(path: str) -> None:
            await asyncio.sleep(outages.random())
            if outages.random() < 0.1:
                raise ConnectionError
            provider.apply_now("delete", path)

        async def create(path: str) -> None:
            await provider.create(path)

        async def create_in_step(path: str) -> None:
            await provider.create(path)
            self._reach_bug("step")

        @step(name="refuse")
        async def refuse() -> None:
            await asyncio.sleep(0.3)
            raise Fatal("the name is taken")

        @step(name="lock")
        async def lock(path: str) -> None:
            await asyncio.sleep(0.1)

        @step(name="enter")
        async def enter(path: str) -> None:
            provider.apply_now("enter", path)

        @step(name="unlock")
        async def unlock(path: str) -> None:
            await asyncio.sleep(0.1)
            if outages.random() < 0.1:
                raise UnlockError
            provider.apply_now("unlock", path)

        @app.task(name="configure", **tagged)
        async def configure(_result: None, path: str) -> None:
            await asyncio.sleep(1)
            provider.apply_now("configure", path)

        @app.durable_task(name="saga", retry=retry, pause_on=NameError, wait_for_cleanup=wait_for_cleanup, **tagged)
        async def saga(path: str):
            if not wait_for_cleanup or Random(f"lock {seed} {path}").random() < 0.4:
                return await self._provision(path)
            await lock(path)
            try:
                await enter(path)
                return await self._provision(path)
            finally:
                await unlock(path)

        self.saga, self._configure, self._refuse = saga, configure, refuse
        self._create = step(name="create", undo=delete)(create_in_step)
        self._create_quickly = step(name="create quickly", undo=delete, timeout=1)(create)
        self._create_in_child = app.task(name="create", retry=retry, **tagged)(create).options(undo=delete)

    def _reach_bug(self, location: str) -> None:
        if self.bug == location:
            raise NameError("a typo was deployed")

    async def _provision(self, path: str):
        self._reach_bug("start")
        plan = Random(f"{self._seed} {path}")
        for number in range(plan.choice([0, 1, 1, 2])):
            await self._create(f"{path}/r{number}")
        await self._create_another_way(plan, f"{path}/r5")
        await sleep(plan.choice([0.1, 1, 6]))
        if path.count("/") < DEPTH_MAX and plan.random() < 0.7:
            one, two = (self.saga.options(**time_limits(plan)).task(f"{path}/{number}") for number in range(2))
            if (pattern := plan.choice(PATTERNS)) == "returned":
                return one
            await self._await_children(pattern, one, two, path)
        await self._create(f"{path}/r9")
        self._reach_bug("end")
        if plan.random() < 0.25:
            raise plan.choice([Fatal, ConnectionError])("the provider rejected the order")
        return None

    async def _create_another_way(self, plan: Random, path: str) -> None:
        child = self._create_in_child.options(**time_limits(plan))
        match plan.randrange(12):
            case 0:
                await self._create_quickly(path)
            case 1:
                async with asyncio.TaskGroup() as branches:
                    branches.create_task(self._create(path))
                    branches.create_task(self._refuse())
            case 2:
                await child.task(path)
            case 3:
                await child.options(idempotency_key=path).task(path)
            case 4:
                await group([child.task(path)])
            case 5:
                await asyncio.gather(child.task(path), self._refuse())

    async def _await_children(self, pattern: str, one, two, path: str) -> None:
        match pattern:
            case "single":
                await one
            case "gather":
                await asyncio.gather(one, two)
            case "task group":
                async with asyncio.TaskGroup() as branches:
                    branches.create_task(one.aresult())
                    branches.create_task(two.aresult())
            case "group":
                await group([one, two])
            case "chain":
                await one.then(self._configure, path=f"{path}/c")
            case "fan-out":
                await one.then(group([two]))
            case "first":
                await first(one, two, 4)
                raise Fatal("only an unsuccessful saga cancels the losers")
            case "timeout":
                await one.aresult(timeout=3)


def time_limits(plan: Random) -> dict[str, float]:
    return plan.choice([{}, {}, {}, {"deadline": plan.uniform(0.1, 15)}, {"timeout": plan.uniform(0.5, 3)}])
