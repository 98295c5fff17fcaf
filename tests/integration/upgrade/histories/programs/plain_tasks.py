"""Plain tasks, a hook and a compensation with step histories.

Only the archives up to 0.14.0 have the plain tasks that sleep or wait, because later releases stop such a task.
"""

import os
from dataclasses import dataclass

from ledger import record
from pydantic import BaseModel, Field

from tq import App, Fatal, Finished, Retry, current, sleep, step

HAS_RECOVERED = "HAS_RECOVERED" in os.environ

app = App()
go = app.signal("go", str)
opened = app.promise("opened", bool)


class Order(BaseModel):
    who: str
    items: list[str] = Field(default_factory=lambda: ["book"])


@dataclass
class Refund:
    reason: str


@dataclass
class Charge:
    cents: int


@step
def pay(order: Order, payment: Refund | Charge) -> Refund | Charge:
    record(order.who, "pay")
    return payment


@step
def decline(who: str) -> None:
    record(who, "decline")
    raise ValueError("declined")


@step
def ship(who: str) -> None:
    record(who, "ship")


@step
async def fetch(who: str) -> int:
    record(who, "fetch")
    return 7


@app.task(name="child")
def child(order: Order) -> int:
    record(order.who, "child")
    return len(order.items)


@app.task(name="queued", queue="later")
def queued(order: Order, payment: Refund | Charge) -> str:
    record(order.who, "queued")
    return f"{order.items} {payment}"


@app.task(name="plain")
def plain(order: Order) -> str:
    payment = pay(order, Charge(5))
    try:
        decline(order.who)
    except ValueError:
        count = child.submit(order).result()
    word = go.receive()
    ship(order.who)
    sleep(0.01)  # A history that began unchecked may also suspend again.
    return f"{payment} {count} {word}"


@app.task(name="reordered")
def reordered(who: str) -> str:
    """Call the stored steps in another order, and skip one. Only an unchecked history allows that."""
    for name in ("c", "a") if current().attempt > 1 else ("a", "b", "c"):
        ship(f"{who}/{name}")
    if current().attempt == 1:
        raise ConnectionError
    return go.receive()


@app.task(name="parent")
def parent(who: str) -> str:
    return queued.task(Order(who=who), Refund("late")).result()


@app.task(name="coroutine")
async def coroutine(who: str) -> int:
    value = await fetch(who)
    await go.areceive()
    return value


@app.task(name="sleeper")
def sleeper(who: str) -> str:
    ship(who)
    sleep(60)
    step(record)(who, "woke")
    return "awake"


@app.task(name="failing", retry=Retry(max_attempts=1))
def failing(who: str) -> str:
    ship(who)
    if go.receive() == "fail" and not HAS_RECOVERED:
        raise OSError("the provider is down")
    return "recovered"


@app.task(name="retried", retry=Retry(max_attempts=1))
def retried(who: str) -> str:
    payment = pay(Order(who=who), Charge(5))
    if not HAS_RECOVERED:
        raise OSError("the provider is down")
    ship(who)
    return str(payment)


@app.task(name="loop")
def loop(who: str, period: int = 0) -> int:
    pay(Order(who=f"{who}/{period}"), Charge(period))
    if period == 2:
        return period
    if period == 1:
        go.receive()
    return loop.continue_as_new(who, period + 1)


@app.task(name="release")
def release(who: str) -> None:
    ship(who)
    opened.task(key="k").result()
    record(who, "released")


@step(undo=release)
def book(who: str) -> None:
    record(who, "book")


@app.durable_task(name="saga")
def saga(who: str) -> None:
    book(who)
    go.receive()
    raise Fatal("no rooms")


@app.task(name="watched")
def watched(who: str) -> str:
    return who


@app.on_finished(watched, states=["completed"], queue="hooks")
def hook(finished: Finished[str]) -> None:
    ship(finished.result)
    opened.task(key="k").result()
    record(finished.result, "hooked")


def submit() -> None:
    for task in (retried, saga, watched):
        task.options(tags=[task.name]).submit(task.name)
    queued.options(tags=["queued"]).submit(Order(who="queued"), Charge(5))
    go.send(saga.options(tags=["undoing"]).submit("undoing").id, "fail")
