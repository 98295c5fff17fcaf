"""Edits to a task's declaration, and the forms in which a submission can be repeated."""

from tq import App, Retry, group
from tq.broker.handlers.conflicts import EXPLAINED_MAX

MANY = EXPLAINED_MAX + 5
FORMS = {
    "key": lambda task: [task.options(idempotency_key="k").submit(1)],
    "id": lambda task: [task.options(id="0198c0de-0000-7000-8000-000000000001").submit(1)],
    "chain": lambda task: [task.task(1).then(task).submit(idempotency_key="k")],
    "group": lambda task: [group(task.options(idempotency_key=f"k{n}").task(n) for n in range(MANY)).submit()],
    "submit_many": lambda task: task.options(idempotency_key="k").submit_many([(1,)] * MANY),
}
EDITS = {
    "change": ({"timeout": 30}, {"timeout": 60}),
    "add": ({}, {"timeout": 0.5, "retry": Retry(8), "result_ttl": 600}),
    "remove": ({"timeout": 30, "result_ttl": 0}, {}),
    "retry": ({"retry": Retry(3, backoff_base=0.25, jitter=0.1)}, {"retry": Retry(8)}),
}


def declare(options):
    app = App()
    return app, app.task(name="charge", **options)(lambda order: order)
