"""Calls of methods, and of tasks that mention ``Any``, that type checkers must reject. See ``wrong.py``."""

from typing import Any

from tq import App, step

app = App()


@app.task(queue="webhooks")
async def deliver(endpoint: int, payload: dict[str, Any]) -> None: ...


@app.task
async def describe(endpoint: int) -> Any: ...


@app.durable_task
async def audit(endpoint: int, payload: Any) -> str:
    return ""


class Shop:
    @step
    def charge(self, order: int) -> str:
        return ""

    @step(timeout=5)
    async def ship(self, order: int, extra: Any) -> None: ...


async def use(shop: Shop) -> None:
    await deliver.asubmit("a", {})  # error: arg-type, reportArgumentType
    await describe.asubmit("a")  # error: arg-type, reportArgumentType
    await audit.asubmit("a", 1)  # error: arg-type, reportArgumentType
    shop.charge("a")  # error: arg-type, reportArgumentType
    await shop.ship("a", 1)  # error: arg-type, reportArgumentType
