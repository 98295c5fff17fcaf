"""Random nested sagas that create resources at a mock provider, which keeps a ledger.

Every saga and resource has a path such as ``3/0/1``, whose first part is the number of its order. A saga's behaviour
follows from its path and the seed, so that replays repeat it.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import NamedTuple

from tq import App, Fatal, Retry, first, group, sleep, step

KEYS = 2
DEPTH_MAX = 2
PATTERNS = ("single", "gather", "task group", "group", "chain", "fan-out", "first", "timeout", "returned")


class Effect(NamedTuple):
    verb: str
    path: str


def order_of(path: str) -> int:
    return int(path.partition("/")[0])


def key_of(path: str) -> str:
    return f"environment-{order_of(path) % KEYS}"


class Hosting:
    def __init__(self, seed: int, *, wait_for_cleanup: bool) -> None:
        self.app = app = App(runtime="asyncio")
        self.ledger: list[Effect] = []
        self._seed = seed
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
            self.ledger.append(Effect("delete", path))

        @step(name="create", undo=delete)
        async def create(path: str) -> None:
            await asyncio.sleep(outages.random() / 2)
            self.ledger.append(Effect("create", path))
            await asyncio.sleep(outages.random() / 2)

        @app.task(name="configure", **tagged)
        async def configure(_result: None, path: str) -> None:
            await asyncio.sleep(1)
            self.ledger.append(Effect("configure", path))

        @app.durable_task(name="saga", wait_for_cleanup=wait_for_cleanup, retry=retry, **tagged)
        async def saga(path: str):
            return await self._provision(path)

        self.saga, self._create, self._configure = saga, create, configure

    async def _provision(self, path: str):
        plan = Random(f"{self._seed} {path}")
        for number in range(plan.choice([0, 1, 1, 2])):
            await self._create(f"{path}/r{number}")
        await sleep(plan.choice([0.1, 1, 6]))
        if path.count("/") < DEPTH_MAX and plan.random() < 0.7:
            one, two = (self.saga.options(**time_limits(plan)).task(f"{path}/{number}") for number in range(2))
            if (pattern := plan.choice(PATTERNS)) == "returned":
                return one
            await self._await_children(pattern, one, two, path)
        await self._create(f"{path}/r9")
        if plan.random() < 0.25:
            raise plan.choice([Fatal, ConnectionError])("the provider rejected the order")
        return None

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
