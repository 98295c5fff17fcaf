"""``pause_on=TypeError`` matches the errors with which tq rejects a wrong call."""

from datetime import datetime
from types import SimpleNamespace
from typing import Any

import pytest

from tq import App, InvalidRequest, InvalidState, first, now, sleep, step
from tq.testing import memory_broker

WRONG_CALLS = {
    "step keyword": lambda parts: parts.invoice(amuont=1),
    "missing argument": lambda parts: parts.invoice(),
    "child keyword": lambda parts: parts.child.task(amuont=1),
    "child argument type": lambda parts: parts.child.task(object()),
    "child option": lambda parts: parts.child.options(dealy=1),
    "continue keyword": lambda parts: parts.lease.continue_as_new(amuont=1),
    "value type": lambda parts: parts.total.set("many"),
    "naive time": lambda parts: sleep(datetime.fromisoformat("2030-01-01")),
    "first": lambda parts: first("soon"),
    "now": lambda parts: now(),
    "blocking result": lambda parts: parts.child.task(1).result(),
    "blocking receive": lambda parts: parts.paid.receive(),
    "blocking step": lambda parts: parts.blocking(),
    "sleep in a step": lambda parts: parts.nap(),
}


def run(call: Any, **options: Any) -> Any:
    """Return the status of a task that makes the call and awaits its result."""
    app = App()

    @step(name="invoice")
    async def invoice(amount: int) -> None: ...

    @step(name="blocking")
    def blocking() -> None: ...

    @step(name="nap")
    async def nap() -> None:
        await sleep(1)

    @app.task(name="child")
    async def child(amount: int) -> None: ...

    @app.durable_task(name="lease", **options)
    async def lease() -> None:
        await call(parts)

    parts = SimpleNamespace(invoice=invoice, blocking=blocking, nap=nap, child=child, lease=lease)
    parts.total, parts.paid = app.value("total", int), app.signal("paid")
    with memory_broker() as broker:
        broker.run(app)
        handle = lease.submit()
        broker.advance(1)
        return handle.status()


@pytest.mark.parametrize("case", WRONG_CALLS)
def test_wrong_call_pauses(case: str) -> None:
    divergence = run(WRONG_CALLS[case], pause_on=TypeError).divergence
    assert divergence.cause == "error"
    assert divergence.detail.startswith(("InvalidRequest", "InvalidState", "TypeError"))


@pytest.mark.parametrize(
    "options", [{"pause_on": NameError}, {"pause_on": TypeError, "give_up_on": InvalidRequest}], ids=repr
)
def test_wrong_call_fails_under_other_options(options: dict[str, Any]) -> None:
    status = run(WRONG_CALLS["step keyword"], **options)
    assert (status.divergence, status.error[0].endswith("InvalidRequest")) == (None, True)


@pytest.mark.parametrize("error", [InvalidState("the task has finished"), ValueError()], ids=repr)
def test_other_errors_do_not_pause_even_if_a_type_error_caused_them(error: Exception) -> None:
    def call(_parts: Any) -> None:
        raise error from TypeError()

    status = run(call, pause_on=TypeError)
    assert (status.divergence, status.error[0].endswith(type(error).__name__)) == (None, True)
