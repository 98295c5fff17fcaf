"""Compensation: a task's steps are undone if it does not complete."""

from collections.abc import Iterator
from typing import Any

import pytest

from tq import (
    App,
    BrokerUnavailable,
    Client,
    Fatal,
    Finished,
    InvalidRequest,
    InvalidState,
    Retry,
    current,
    group,
    limits,
    resource,
    sleep,
    step,
)
from tq.testing import MemoryBroker, memory_broker

app = App()
done: list[Any] = []
ids: dict[str, list[str]] = {}


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    done.clear()
    ids.clear()
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


@app.task
def refund(order: str, cents: int = 500) -> None:
    ids.setdefault(order, []).append(current().step_id)
    done.append(("refund", order, cents, charge.result()))


@step(undo=refund, key=lambda order: order)
async def charge(order: str, cents: int = 500) -> str:
    ids.setdefault(order, []).append(current().step_id)
    done.append(("charge", order))
    if order == "breaks":
        raise OSError
    return f"receipt of {order}"


@app.durable_task(retry=Retry(max_attempts=1), wait_for_cleanup=False)
async def sell(*orders: str, ends: str = "") -> None:
    for order in orders:
        await charge(order)
    if ends == "fails":
        raise Fatal("not delivered")
    if ends == "waits":
        await sleep(1_000)


def undone() -> list[Any]:
    return [one[1:] for one in done if one[0] == "refund"]


def test_compensations_run_in_reverse_with_their_step_results(broker: MemoryBroker) -> None:
    sell.submit("a", "b", ends="fails")
    broker.advance(10)
    assert undone() == [("b", 500, "receipt of b"), ("a", 500, "receipt of a")]
    # The step and its compensation share one idempotency key.
    assert all(first == second for first, second in ids.values())


@app.task
async def give_back(order: str) -> None:
    done.append(("refund", order, pay.result()))


@step(undo=give_back)
async def pay(order: str) -> str:
    return f"receipt of {order}"


@app.task
async def buy() -> None:
    await pay("a")
    raise Fatal("no")


@pytest.mark.parametrize("page_bytes", [limits.STEP_LOG_PAGE_BYTES, 1])
def test_async_compensation_does_not_block_the_loop(
    broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch, page_bytes: int
) -> None:
    """This holds however many pages of the step log must be read."""
    monkeypatch.setattr(limits, "STEP_LOG_PAGE_BYTES", page_bytes)
    monkeypatch.setattr(type(broker.client), "steps", None)
    buy.submit()
    broker.advance(10)
    assert undone() == [("a", "receipt of a")]


def test_completed_task_is_not_compensated(broker: MemoryBroker) -> None:
    sell.submit("a")
    broker.advance(100_000)
    assert done == [("charge", "a")]


def test_cancelling_a_suspended_task_compensates_it(broker: MemoryBroker) -> None:
    handle = sell.submit("a", ends="waits")
    broker.advance(20)
    handle.cancel()
    broker.advance(10)
    assert undone() == [("a", 500, "receipt of a")]


@app.task(retry=Retry(max_attempts=2))
def mail(fatal: bool) -> None:
    raise Fatal("no such address") if fatal else OSError("the mail server is down")


@app.durable_task
async def mails(fatal: bool) -> None:
    await mail.task(fatal)


@app.durable_task(retry=Retry(max_attempts=5), wait_for_cleanup=False)
async def sell_by_mail(fatal: bool, deep: bool) -> None:
    await charge("a")
    await (mails if deep else mail).task(fatal)


@pytest.mark.parametrize("deep", [False, True])
def test_exhausted_child_leaves_time_to_retry_before_compensation(broker: MemoryBroker, deep: bool) -> None:
    handle = sell_by_mail.submit(False, deep)
    broker.advance(3_600)
    assert (handle.status().state, handle.status().reason, handle.status().attempt) == ("dead", "unmet", 1)
    assert undone() == []
    broker.advance(86_400)
    assert undone() == [("a", 500, "receipt of a")]


@pytest.mark.parametrize("deep", [False, True])
def test_fatal_child_triggers_compensation_immediately(broker: MemoryBroker, deep: bool) -> None:
    handle = sell_by_mail.submit(True, deep)
    broker.advance(60)
    assert (handle.status().state, handle.status().reason) == ("dead", "permanent")
    assert undone() == [("a", 500, "receipt of a")]


async def made(fails: str) -> Any:
    return bytes(limits.STEP_LOG_ROW_BYTES_MAX + 1) if fails == "size" else object()


@app.task
async def make(fails: str) -> Any:
    return await made(fails)


@app.durable_task(retry=Retry(max_attempts=5), wait_for_cleanup=False)
async def sell_badly(fails: str, place: str) -> Any:
    await charge("a")
    if place == "task":
        return await make.task(fails)
    return await (step(made) if place == "step" else made)(fails)


@pytest.mark.parametrize("fails", ["size", "type"])
@pytest.mark.parametrize(("place", "reason"), [("function", "futile"), ("step", "futile"), ("task", "unmet")])
def test_futile_failure_leaves_time_to_fix_the_code(broker: MemoryBroker, fails: str, place: str, reason: str) -> None:
    handle = sell_badly.submit(fails, place)
    broker.advance(3_600)
    if (fails, place) == ("type", "function"):  # Only the code can be at fault, so the task pauses.
        broker.advance(86_400)
        assert (handle.status().reason, undone()) == ("diverged", [])
        return
    assert (handle.status().state, handle.status().reason) == ("dead", reason)
    assert undone() == []
    broker.advance(86_400)
    assert undone() == [("a", 500, "receipt of a")]


def test_unfinished_step_is_compensated(broker: MemoryBroker) -> None:
    handle = sell.submit("breaks")
    broker.advance(10)
    assert undone() == []  # The task can still be retried.
    handle.cancel()
    broker.advance(10)
    assert undone() == [("breaks", 500, None)]


@step
async def whole() -> None:
    await charge("a")


@app.task
async def wrong() -> None:
    with pytest.raises(InvalidState, match="inside another step"):
        await whole()
    with pytest.raises(InvalidState, match="`undo` task"):
        charge.result()


def test_step_with_undo_cannot_be_nested(broker: MemoryBroker) -> None:
    wrong.submit().result(timeout=10)


only_one = step(undo=refund.options(idempotency_key="one"), key=lambda order: order)(charge.function)


@app.task
async def sell_two() -> None:
    await only_one("a")
    await only_one("b")
    raise Fatal("not delivered")


def test_rejected_compensation_is_reported(broker: MemoryBroker) -> None:
    handle = sell_two.submit()
    broker.advance(10)
    assert [order for order, *_ in undone()] == ["b"]
    explanation, facts = broker.client.explain(handle.id).why, broker.client.explain(handle.id).facts
    assert f"{refund.name!r} was rejected and will not run: this idempotency key" in explanation
    steps = {step.undo: step.name for step in broker.client.steps(handle.id).steps}
    assert [steps[id] for id, *_ in facts["refused_undos"]] == ["charge"]


# ---- Compensating tasks ------------------------------------------------------------------------------


@app.task
async def book(hotel: str) -> None:
    done.append(("booked", hotel, current().step_id))


@app.task
async def unbook(hotel: str) -> None:
    done.append(("unbooked", hotel, current().step_id))


@app.durable_task
async def travel(*hotels: str, ends: str) -> None:
    undone = book.options(undo=unbook)
    await undone.task(hotels[0])
    await sleep(100)
    await group(undone.task(hotel) for hotel in hotels[1:])
    if ends:
        raise Fatal(ends)


@pytest.mark.parametrize("ends", ["", "ill"])
def test_awaited_tasks_are_compensated_in_reverse(broker: MemoryBroker, ends: str) -> None:
    travel.submit("ritz", "astoria", ends=ends)
    broker.run_until_done(300)
    booked = [one[1:] for one in done if one[0] == "booked"]
    assert sorted(hotel for hotel, _ in booked) == ["astoria", "ritz"]
    assert [one[1:] for one in done if one[0] == "unbooked"] == (booked[::-1] if ends else [])
    for undo in broker.client.list_all(type=unbook.name):
        assert (undo.headers["tq-step"], "done") in undo.depends_on, "a task may run for longer than who submitted it"


def test_undo_needs_known_arguments(broker: MemoryBroker) -> None:
    with pytest.raises(InvalidRequest, match="submit_many"):
        book.options(undo=unbook).submit_many([("ritz",)])


@step
async def books() -> None:
    with pytest.raises(InvalidState, match="inside a step"):
        await book.options(undo=unbook).asubmit("ritz")
    done.append("refused")


@app.task
async def books_in_a_step() -> None:
    await books()


def test_step_cannot_submit_a_task_with_undo(broker: MemoryBroker) -> None:
    books_in_a_step.submit().result(timeout=5)
    assert done == ["refused"]


@pytest.mark.parametrize("how", ["by position", "by keyword", "without a key", "as a method"])
def test_step_with_undo_that_receives_a_resource_reports_the_remedy(how):
    app, calls = App(), []

    @app.task(name="apologize")
    def apologize(user: str, mailer: Any = resource("mailer")) -> None:
        calls.append(("apologize", user, type(mailer)))

    class Mailer:
        @step(name="greet", undo=apologize)
        def greet(self, user: str) -> None:
            calls.append(("greet", user))

    app.resource("mailer")(Mailer)

    @step(name="greet", undo=apologize, key=None if how == "without a key" else "only")
    def greet(user: str, mailer: Mailer) -> None:
        calls.append(("greet", user))

    @app.durable_task(name="welcome", retry=Retry(max_attempts=1))
    def welcome(mailer: Mailer = resource("mailer")) -> None:
        if how == "as a method":
            mailer.greet("ana")
            raise Fatal("no such user")
        greet("ana", mailer=mailer) if how == "by keyword" else greet("ana", mailer)

    with memory_broker() as broker:
        broker.run(app)
        handle = welcome.submit()
        broker.advance(10)
        error_type, message, _traceback = broker.client.get(handle.id).error
    if how == "as a method":
        assert calls == [("greet", "ana"), ("apologize", "ana", Mailer)]
    else:
        assert (calls, error_type) == ([], "tq.errors.InvalidRequest")
        assert "step greet" in message
        assert "`resource()`" in message


@pytest.mark.parametrize(("is_refunded", "status"), [(True, "complete"), (False, "failed")])
def test_hook_with_a_worker_key_reads_whether_a_compensation_failed(is_refunded, status):
    app, statuses = App(), []

    @app.task(name="pay_back")
    def pay_back() -> None:
        if not is_refunded:
            raise Fatal("the card is closed")

    @app.durable_task(name="trip")
    def trip() -> None:
        step(name="pay", undo=pay_back)(lambda: None)()
        raise Fatal("no hotel")

    @app.on_finished(trip, queue="hooks", name="notify")
    def notify(task: Finished[None]) -> None:
        statuses.append(trip.handle(task.id).explain().facts.get("cleanup"))
        statuses.append(task.cleanup)

    with memory_broker() as broker:
        key = broker.client.create_key("worker", role="worker").key
        with app.use(broker.new_client(api_key=key)):
            broker.worker(app, api_key=key)
            trip.submit()
            broker.advance(10)
    assert statuses == [status, status]


@pytest.mark.parametrize(
    ("waits", "fails", "status"), [(True, True, "unknown"), (True, False, None), (False, True, None)]
)
def test_hook_runs_although_the_cleanup_status_cannot_be_read(waits, fails, status, monkeypatch):
    app, statuses = App(), []

    @app.durable_task(name="trip", wait_for_cleanup=waits)
    def trip() -> None:
        if fails:
            raise Fatal("no hotel")

    @app.on_finished(trip, queue="default", name="notify")
    def notify(task: Finished[None]) -> None:
        statuses.append(task.cleanup)

    def explain(*_args, **_options):
        raise BrokerUnavailable("there is no leader")

    monkeypatch.setattr(Client, "explain", explain)
    with memory_broker() as broker:
        broker.run(app)
        trip.submit()
        broker.advance(10)
    assert statuses == [status]


@pytest.mark.parametrize("undo", [print, charge, "refund"], ids=["function", "step", "name"])
def test_undo_that_is_not_a_task_fails_only_the_calls_that_need_it(undo):
    app = App()
    hold = step(name="hold", undo=undo)(abs)
    child = app.task(name="child")(lambda number: abs(number)).options(undo=undo)

    @app.durable_task(name="parent")
    def parent() -> None:
        for call in (hold, child.submit):
            with pytest.raises(InvalidRequest, match=r"@app\.task"):
                call(-1)

    with memory_broker() as broker:
        broker.run(app)
        assert hold(-1) == child.submit(-1).result() == 1
        parent.submit().result()
