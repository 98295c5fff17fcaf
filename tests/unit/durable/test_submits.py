"""A durable task holds new submissions during its replay, and replays the recorded ones without pausing."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from tq import App, BatchRefused, first, sleep
from tq.testing import MemoryBroker, memory_broker

app = App()
deploys: list[bool] = []


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    deploys.clear()
    with memory_broker(lease=3600) as broker:
        broker.run(app)
        yield broker


@app.task
def pay(cents: int) -> None: ...


@app.task
def refund(cents: int) -> None: ...


STYLES: dict[str, Any] = {
    "submit": pay.submit,
    "batch": lambda cents: pay.submit_many([(cents,)]),
    "await": lambda cents: pay.task(cents).result(),
    "first": lambda cents: first(pay.task(cents), 60),
    "undo": lambda cents: pay.options(undo=refund).task(cents).result(),
}


@app.durable_task
def sell(style: str) -> None:
    STYLES[style](200 if deploys else 100)
    sleep(60)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("is_changed", [False, True])
def test_submission_is_not_repeated_after_a_deploy(broker: MemoryBroker, style: str, is_changed: bool) -> None:
    handle = sell.submit(style)
    broker.advance(10)
    deploys.extend([True] * is_changed)
    broker.advance(65)
    assert (handle.status().reason or handle.status().state) == ("diverged" if is_changed else "completed")
    assert len(broker.client.list(type=pay.name).tasks) == 1


@app.durable_task
def overfills() -> None:
    with suppress(BatchRefused):
        pay.options(queue="small").submit_many([(1,), (2,)])
    sleep(60)


def test_partly_rejected_batch_does_not_pause_the_replay(broker: MemoryBroker) -> None:
    broker.client.set_queue("small", max_length=1)
    overfills.submit().result(timeout=100)
    assert len(broker.client.list(type=pay.name).tasks) == 1
