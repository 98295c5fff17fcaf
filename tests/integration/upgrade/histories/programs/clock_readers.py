"""Durable tasks whose callbacks and error handlers read the clock. As a script, this prints their step histories."""

import inspect
import json
from datetime import datetime
from typing import Annotated

from pydantic import AfterValidator, BaseModel, Field

from tq import App, ClientMiddleware, current, first, now, sleep, step
from tq.testing import memory_broker


class Stamp(ClientMiddleware):
    def before_submit(self, spec):
        now()
        return spec


class Customer(BaseModel):
    name: Annotated[str, AfterValidator(lambda name: now() and name)]


class Reply(BaseModel):
    received: datetime = Field(default_factory=now)


# An edition selects the safe defaults in the releases up to 0.14.0.
EDITION = {"edition": 2027} if "edition" in inspect.signature(App).parameters else {}
app = App(middleware=[Stamp()], **EDITION)
reply = app.signal("reply", Reply)


@app.task(name="remind", unique=lambda name: f"{name} {now()}")
def remind(name: str) -> None: ...


@step
def load() -> Customer:
    return Customer(name="Ada")


@step(key=lambda customer: [customer.name, str(now())])
def greet(customer: Customer) -> None: ...


@step
def charge(customer: Customer) -> None:
    if current().attempt == 1:
        raise ConnectionError


@step
def report(at: datetime) -> None: ...


@app.durable_task(name="job")
def job(case: str, customer: Customer) -> None:
    match case:
        case "submission":
            remind.submit(case)
        case "batch":
            remind.submit_many([(case,)])
        case "step key":
            greet(customer)
        case "replayed result":
            charge(load())
        case "signal":
            report(reply.receive().received)
        case "race":
            report(first(reply, 60)[1].received)
        case "handled error":
            try:
                charge(customer)
            except ConnectionError:
                report(now())
    report(now())
    sleep(3600)


if __name__ == "__main__":
    with memory_broker() as broker:
        broker.run(app)
        cases = ("submission", "batch", "step key", "replayed result", "signal", "race", "handled error")
        handles = {case: job.submit(case, Customer(name="Ada")) for case in cases}
        for handle in handles.values():
            broker.client.signal(handle.id, "reply", b"{}", content_type="application/json")
        broker.advance(600)
        print(json.dumps({case: broker.client.export_history(handle.id) for case, handle in handles.items()}))
