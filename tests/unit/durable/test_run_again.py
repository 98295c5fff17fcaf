"""Rerunning a task from a step: earlier steps are neither repeated nor lost."""

from collections.abc import Iterator
from typing import Any

import pytest

from tq import App, Fatal, InvalidRequest, InvalidState, Retry, current, group, sleep, step
from tq.testing import MemoryBroker, memory_broker

app = App()
done: list[Any] = []
faults: set[str] = set()


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    done.clear()
    faults.clear()
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


@app.task
def refund(order: str) -> None:
    done.append(("refund", charge.result(), current().step_id))
    if "refund" in faults:
        raise Fatal("the bank is closed")


@step(undo=refund)
async def charge(order: str) -> str:
    done.append(("charge", current().step_id))
    return f"receipt of {order}"


@step
async def pack(receipt: str) -> str:
    done.append(("pack", receipt))
    return f"parcel {len(done)}"


@step
async def send(parcel: str) -> str:
    done.append(("send", parcel))
    if "send" in faults:
        raise Fatal("no driver") if "for good" in faults else OSError("no driver")
    return parcel


@app.durable_task(retry=Retry(max_attempts=1), wait_for_cleanup=False)
async def sell(order: str) -> str:
    parcel = await pack(await charge(order))
    return await send(parcel)


def key_of(broker: MemoryBroker, id: str, name: str) -> str:
    return next(one.key for one in broker.client.steps(id).steps if one.name == name)


def names() -> list[str]:
    step_names = [one[0] for one in done]
    done.clear()
    return step_names


def test_earlier_steps_keep_their_results(broker: MemoryBroker) -> None:
    first = sell.submit("a")
    assert first.result(timeout=10) == "parcel 2"
    assert names() == ["charge", "pack", "send"]
    again = broker.client.run_again(first.id, key_of(broker, first.id, "send")).id
    assert sell.handle(again).result(timeout=10) == "parcel 2"
    assert names() == ["send"]
    assert [one.name for one in broker.client.steps(again).steps] == ["charge", "pack", "send"]
    again = broker.client.run_again(again, key_of(broker, again, "pack")).id
    assert sell.handle(again).result(timeout=10) == "parcel 1"
    assert names() == ["pack", "send"]
    broker.client.run_again(first.id)
    broker.advance(10)
    assert names() == ["charge", "pack", "send"]


def test_inherited_steps_are_compensated_once(broker: MemoryBroker) -> None:
    faults.add("send")
    first = sell.submit("a")
    broker.advance(10)
    step_id = done[0][1]
    assert names() == ["charge", "pack", "send"]
    faults.add("for good")
    again = broker.client.run_again(first.id, key_of(broker, first.id, "pack")).id
    assert broker.client.explain(first.id).facts["run_again_by"] == again
    broker.advance(2 * 86_400)
    assert done[2:] == [("refund", "receipt of a", step_id)]
    with pytest.raises(InvalidState, match="were compensated"):
        broker.client.run_again(again, key_of(broker, again, "pack"))
    faults.clear()
    done.clear()
    last = broker.client.run_again(again, key_of(broker, again, "charge")).id
    assert sell.handle(last).result(timeout=10)
    assert done[0][1] != step_id, "a bank would take it for the first payment"


def test_rerun_compensation_finds_its_step(broker: MemoryBroker) -> None:
    faults.update(("send", "for good", "refund"))
    first = sell.submit("a")
    broker.advance(10)
    step = broker.client.steps(first.id).steps[0]
    assert step.undo is not None
    again = broker.client.run_again(step.undo).id
    broker.advance(10)
    broker.client.run_again(again)
    broker.advance(10)
    assert done[3:] == [("refund", "receipt of a", done[0][1])] * 3


def test_unknown_step_is_rejected(broker: MemoryBroker) -> None:
    first = sell.submit("a")
    broker.advance(10)
    for wrong in ("", "send", "00" * 16):
        with pytest.raises(InvalidRequest, match="must be the key of a step"):
            broker.client.run_again(first.id, wrong)


# ---- Awaited tasks -----------------------------------------------------------------------------------


@app.task
def load(file: str) -> str:
    done.append(("load", file))
    if file in faults:
        raise Fatal("damaged")
    return file.upper()


@step
async def show(rows: list[str]) -> int:
    done.append(("show", rows))
    return len(rows)


@app.durable_task
async def nightly(failed: str) -> int:
    load.submit("log")
    rows = await group((load.task(file) for file in ("a", "b")), failed=failed)
    await sleep(3_600)
    return await show([str(row) for row in rows])


@pytest.mark.parametrize("failed", ["stop", "keep"])
def test_finished_children_are_not_resubmitted(broker: MemoryBroker, failed: str) -> None:
    first = nightly.submit(failed)
    broker.run_until_done(7_200)
    assert sorted(names()) == ["load", "load", "load", "show"]
    again = broker.client.run_again(first.id, key_of(broker, first.id, "show")).id
    broker.advance(5)
    assert (names(), nightly.handle(again).result(timeout=10)) == (["show"], 2)
    broker.client.run_again(first.id, broker.client.steps(first.id).steps[1].key)
    broker.advance(5)
    assert names() == ["load", "load"], "from the group on"


def test_failed_child_is_resubmitted(broker: MemoryBroker) -> None:
    faults.add("b")
    first = nightly.submit("stop")
    broker.advance(10)
    names()
    faults.clear()
    group_key = broker.client.steps(first.id).steps[1].key
    again = broker.client.run_again(first.id, group_key).id
    broker.run_until_done(7_200)
    assert nightly.handle(again).result(timeout=10) == 2
    assert names() == ["load", "load", "show"]


@app.task
async def delegates() -> list[str]:
    await pack("a")
    flow = await load.task("a").then(load).asubmit()
    await send("a")
    return [one.id for one in flow.steps]


def test_inherited_workflow_handles_keep_their_ids(broker: MemoryBroker) -> None:
    first = delegates.submit()
    ids = first.result(timeout=10)
    again = broker.client.run_again(first.id, key_of(broker, first.id, "send")).id
    assert delegates.handle(again).result(timeout=10) == ids
