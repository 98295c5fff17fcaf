"""The application of the soak test's long-lived workers."""

from dataclasses import dataclass
from datetime import timedelta

from tq import App, Fatal, Finished, Retry, Workflow, current, first, group, sleep, step

app = App()
requests = app.limit("requests", rate="1000/s")
tenants = app.limit("tenants", concurrency=2)
approval = app.promise("approval", bool)
note = app.signal("note", str | None)
stage = app.value("stage", str | None)


@dataclass
class Invoice:
    customer: str
    amounts: list[int]


@app.cron("@every 20s")
@app.task
async def ping(text: str = "") -> None:
    return None


@app.task(limits=[requests, tenants.per(lambda customer: customer)], fair_key=lambda customer: customer)
def bill(customer: str) -> Invoice:
    return Invoice(customer, [1, 2])


@app.task
def total(invoices: list[Invoice]) -> int:
    return sum(sum(invoice.amounts) for invoice in invoices)


@app.task
def bill_twice(customer: str) -> Workflow[int]:
    return group([bill.task(customer), bill.task(customer)]).then(total)


@app.task
def bill_never(customer: str) -> Workflow[int]:
    """No worker serves the queue of the first step, so this workflow can always be cancelled."""
    blocked = ping.options(queue="unserved").task()
    return blocked.then(group([bill.task(customer), bill.task(customer)], failed="skip")).then(total)


@app.batch_task(size=3, wait=1)
def measure(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


@app.task(retry=Retry(max_attempts=2, backoff_base=0.1))
def decline(customer: str) -> None:
    current().progress(1, 2)
    current().checkpoint(customer.encode())
    raise ValueError(f"the card of {customer} was declined")


@app.on_finished(decline, queue="default")
def record(task: Finished[None], customer: str) -> None:
    return None


@app.task(executor="process")
def render(customer: str) -> str:
    return customer.upper()


@app.task
def release(customer: str) -> None:
    return None


@step(undo=release, limits=[requests])
def reserve(customer: str) -> Invoice:
    current().stream(customer)
    return Invoice(customer, [])


@app.durable_task
def abandon(customer: str) -> None:
    reserve(customer)
    raise Fatal("out of stock")


@app.durable_task
def checkout(customer: str) -> int:
    reserve(customer)
    stage.set(None)
    sleep(0.1)
    note.receive()
    approval.task(key=customer).result()
    return len(group([bill.task(customer), bill.task(customer)], failed="keep").result())


@app.durable_task
async def renew(customer: str, month: int = 1) -> int:
    await first(note, timedelta(seconds=0.1))
    await bill.task(customer)
    if month == 1:
        renew.continue_as_new(customer, month + 1)
    return month
