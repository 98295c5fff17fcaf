"""A batch obeys its retry policy, and never runs an item under another item's headers."""

from contextvars import ContextVar

import pytest

from tq import App, ClientMiddleware, Fatal, Middleware, Retry
from tq.testing import memory_broker

ONCE = Retry(max_attempts=1)
TENANT = ContextVar("tenant")


@pytest.mark.parametrize(
    ("options", "error", "sizes"),
    [
        ({"retry": ONCE}, KeyError, {4}),
        ({"give_up_on": KeyError}, KeyError, {4}),
        ({"retry_on": OSError}, KeyError, {4}),
        ({}, Fatal, {4, 2, 1}),
        ({"retry": ONCE, "give_up_on": KeyError}, Fatal, {4, 2, 1}),
        ({"retry": Retry(max_attempts=2, jitter=0)}, KeyError, {4, 2, 1}),
    ],
)
def test_batch_is_halved_only_if_its_policy_allows_another_call(options, error, sizes):
    app, calls = App(), []

    @app.batch_task(name="send", size=4, **options)
    def send(numbers: list[int]) -> None:
        calls.append(len(numbers))
        raise error("invalid address")

    with memory_broker(check=False) as broker:
        broker.run(app)
        handles = send.submit_many([(1,)] * 4)
        broker.run_until_done()
        assert ({handle.status().state for handle in handles}, set(calls)) == ({"dead"}, sizes)


@pytest.mark.parametrize("options", [{}, {"give_up_on": KeyError}, {"deadline": 900}])
@pytest.mark.parametrize(("error", "others"), [(TypeError, "completed"), (ConnectionError, "scheduled")])
def test_bug_holds_the_other_items_for_five_attempts_and_an_outage_splits_nothing(options, error, others):
    app = App()

    @app.batch_task(name="send", size=4, retry=Retry(jitter=0), **options)
    def send(numbers: list[int]) -> None:
        if 2 in numbers:
            raise error

    with memory_broker(check=False) as broker:
        broker.run(app)
        handles = send.submit_many([(number,) for number in range(4)])
        broker.advance(200)
        assert [handle.status().state for handle in handles] == [others, others, "scheduled", others]


class SelectTenant(Middleware):
    def around(self, ctx, call_next):
        TENANT.set(ctx.headers["tenant"])
        return call_next()


class RequestId(ClientMiddleware):
    volatile_headers = ("request",)


@pytest.mark.parametrize(
    ("worker_middleware", "expected"),
    [([SelectTenant()], [("a", ["a", "a"]), ("b", ["b", "b"])]), ([], [(None, ["a", "b", "a", "b"])])],
)
def test_items_share_a_call_only_if_middleware_cannot_tell_them_apart(worker_middleware, expected):
    app, calls = App(middleware=[RequestId()], worker_middleware=worker_middleware), []

    @app.batch_task(name="index", size=10)
    def index(owners: list[str]) -> None:
        calls.append((TENANT.get(None), owners))

    with memory_broker() as broker:
        broker.run(app)
        for number, tenant in enumerate("abab"):
            index.options(headers={"tenant": tenant, "request": str(number)}).submit(tenant)
        broker.run_until_done()
    assert calls == expected
