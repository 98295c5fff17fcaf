"""New arguments replace those of a task that is waiting for a retry under the same unique key."""

import pytest

from tq import App, Conflict, Retry, Snooze, Unique, current, step
from tq.testing import memory_broker

RETRY = Retry(backoff_base=100, jitter=0)
app = App(runtime="trio")
app.limit("mail", concurrency=5)
calls = []


@step
def prepare() -> None:
    pass


@app.task(name="subscribe", unique="user", retry=RETRY)
def subscribe(address: str) -> str:
    context = current()
    calls.append((address, context.id, context.attempt, context.headers.get("tenant")))
    match address:
        case "step":
            prepare()
        case "checkpoint":
            context.checkpoint(b"1")
        case "snooze":
            raise Snooze(100)
        case "continue":
            subscribe.continue_as_new("cursor")
    if "@" not in address:
        raise OSError("HTTP 422")
    return address


@app.task(name="other")
def other(_address: str = "") -> str:
    return "a@chain"


@app.durable_task(name="saga")
def saga() -> None:
    subscribe.options(undo=other).task("bad").result()


@pytest.fixture
def broker():
    calls.clear()
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def addresses():
    return [address for address, *_ in calls]


def test_task_keeps_its_id_attempts_and_due_time(broker):
    first = subscribe.options(headers={"tenant": "old"}, tags=["old"]).submit("bad")
    broker.advance(10)
    second = subscribe.options(headers={"tenant": "new"}, tags=["new"]).submit("a@b")
    assert (second.outcome, second.id) == ("duplicate", first.id)
    broker.advance(85)
    assert addresses() == ["bad"]
    assert first.result(timeout=10) == "a@b"
    assert calls == [("bad", first.id, 1, "old"), ("a@b", first.id, 2, "new")]
    assert list(first.status().tags) == ["new"]


def correct_twice():
    subscribe.submit("x@y")
    subscribe.submit("a@b")


CORRECTIONS = {
    "twice": correct_twice,
    "batch": lambda: subscribe.submit_many([("x@y",), ("a@b",)]),
    "keyword": lambda: subscribe.submit(address="a@b"),
    "start of a chain": lambda: subscribe.task("a@b").then(other).submit(),
    "other policy": lambda: subscribe.options(priority=200, timeout=5).submit("a@b"),
    "short delay": lambda: subscribe.options(delay=5).submit("a@b"),
}


@pytest.mark.parametrize("name", CORRECTIONS)
@pytest.mark.parametrize("unique", ["user", Unique("user", during="pending")], ids=["running", "pending"])
def test_latest_arguments_run(broker, unique, name):
    first = subscribe.options(unique=unique).submit("bad")
    broker.advance(10)
    CORRECTIONS[name]()
    assert first.result(timeout=95) == "a@b"
    assert addresses() == ["bad", "a@b"]


@pytest.mark.roles(app="operator", reason="pauses a queue")
@pytest.mark.parametrize("delay", [0, 50])
def test_retry_that_is_due_takes_new_arguments(broker, delay):
    first = subscribe.submit("bad")
    broker.advance(10)
    broker.client.pause("default")
    broker.advance(200)
    subscribe.options(delay=delay).submit("a@b")
    assert first.status().state == ("scheduled" if delay else "pending")
    broker.client.resume("default")
    assert first.result(timeout=60) == "a@b"


def test_new_arguments_do_not_run_before_their_own_delay(broker):
    first = subscribe.submit("bad")
    broker.advance(10)
    subscribe.options(delay=1_000).submit("a@b")
    broker.advance(990)
    assert addresses() == ["bad"]
    assert first.result(timeout=20) == "a@b"


@pytest.mark.parametrize(("delay", "start"), [(60, 100), (150, 160)])
def test_stream_of_delayed_submissions_does_not_starve_the_retry(broker, delay, start):
    first = subscribe.submit("bad")
    for second in range(10, start, 10):
        broker.advance(10)
        subscribe.options(delay=delay).submit(f"{second}@b")
    assert int(first.result(timeout=15).partition("@")[0]) + delay <= start


def test_new_arguments_that_would_miss_the_deadline_are_a_conflict(broker):
    subscribe.options(deadline=500).submit("bad")
    broker.advance(10)
    with pytest.raises(Conflict, match="`deadline`"):
        subscribe.options(delay=600).submit("a@b")
    assert subscribe.options(delay=400).submit("a@b").result(timeout=410) == "a@b"


def test_repeat_of_the_first_submission_does_not_undo_the_correction(broker):
    keyed = subscribe.options(idempotency_key="request")
    first = keyed.submit("bad")
    broker.advance(10)
    subscribe.submit("a@b")
    assert keyed.submit("bad").outcome == "duplicate"
    assert first.result(timeout=100) == "a@b"


@pytest.mark.parametrize(
    ("address", "options"),
    [
        ("step", {}),
        ("checkpoint", {}),
        ("snooze", {}),
        ("continue", {}),
        ("bad", {"unique": Unique("user", seconds=3_600)}),
        ("bad", {"delay": 50}),
    ],
    ids=str,
)
def test_other_holders_keep_their_arguments(broker, address, options):
    first = subscribe.options(**options).submit(address)
    broker.advance(10)
    assert subscribe.submit("a@b").id == first.id
    broker.advance(200)
    assert len(calls) > 1
    assert "a@b" not in addresses()


@pytest.mark.parametrize(
    "options",
    [{"queue": "eu"}, {"order_key": "k"}, {"fair_key": "k"}, {"concurrency_key": "k"}, {"idempotency_key": "k"}],
    ids=str,
)
def test_new_arguments_with_other_keys_are_a_conflict(broker, options):
    first = subscribe.submit("bad")
    broker.advance(10)
    with pytest.raises(Conflict, match=f"differ in `{next(iter(options))}`"):
        subscribe.options(**options).submit("a@b")
    assert subscribe.options(**options).submit("bad").id == first.id
    broker.advance(100)
    assert addresses() == ["bad", "bad"]


def test_new_arguments_cannot_skip_their_dependencies(broker):
    subscribe.submit("bad")
    broker.advance(10)
    with pytest.raises(Conflict, match="depends on other tasks"):
        other.task().then(subscribe).submit()


def test_child_keeps_the_arguments_of_its_compensation(broker):
    saga.submit()
    broker.advance(10)
    with pytest.raises(Conflict, match="`undo`"):
        subscribe.submit("a@b")
