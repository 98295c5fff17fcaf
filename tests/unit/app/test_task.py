"""A task keeps its function's signature, and submissions carry the declared and per-call options."""

import inspect
from decimal import Decimal
from typing import Any

import pytest
import trio

from tests.unit.app.rig import Worker
from tests.unit.app.shapes import Item
from tq import App, BatchRefused, Priority, Retry, TaskSpec, Unique
from tq.errors import Conflict, InvalidRequest


def send(to: str, body: str = "hi", *, cc: list[str] = []) -> int:  # noqa: B006  # users write this
    """Send a mail."""
    return len(to + body) + len(cc)


async def fetch(url: str) -> dict[str, int]:
    return {url: len(url)}


def test_task_behaves_like_its_function(app: App) -> None:
    task = app.task(send)
    assert (task.__name__, task.__doc__, task.__wrapped__) == ("send", "Send a mail.", send)
    assert inspect.signature(task) == inspect.signature(send)
    assert task("a", body="b") == 2
    assert task.name == f"{__name__}.send"
    assert repr(task) == f"<Task {__name__}.send>"
    with pytest.raises(TypeError, match="missing 1 required positional argument"):
        task()  # type: ignore[call-arg]
    again = app.task(name="fetch")(fetch)
    assert trio.run(again, "abc") == {"abc": 3}
    assert inspect.iscoroutinefunction(again.function)


def test_submit_and_result_round_trip(app: App, worker: Worker) -> None:
    task = app.task(send)
    handle = task.submit("a@b", cc=["x"])
    assert (handle.outcome, handle.status().state) == ("created", "pending")
    info = app.client.get(handle.id)
    assert (info.type, info.payload, info.content_type) == (task.name, b'{"to":"a@b","cc":["x"]}', "application/json")
    worker.run()
    assert handle.result(5) == 6
    assert task.handle(handle.id).result(5) == 6
    info = app.client.get(handle.id)
    assert (info.result, info.result_content_type) == (b"6", "application/json")


def test_submission_options_override_declared_ones(app: App) -> None:
    declared = app.task(
        queue="mail",
        priority=Priority.HIGH,
        retry=Retry(max_attempts=8),
        timeout=30,
        tags=["a"],
        headers={"h": "1", "i": "1"},
        result_ttl=60,
    )(send)
    assert declared.spec("a") == TaskSpec(
        declared.name,
        b'{"to":"a"}',
        queue="mail",
        priority=225,
        retry=Retry(max_attempts=8),
        timeout=30,
        tags=("a",),
        headers={"h": "1", "i": "1"},
        result_ttl=60,
        content_type="application/json",
    )
    bound = declared.options(
        delay=60, priority=210, timeout=None, headers={"i": "2"}, id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"
    )
    assert bound.spec("a") == TaskSpec(
        declared.name,
        b'{"to":"a"}',
        queue="mail",
        priority=210,
        retry=Retry(max_attempts=8),
        tags=("a",),
        delay=60,
        headers={"h": "1", "i": "2", "tq-explicit": "timeout"},
        result_ttl=60,
        content_type="application/json",
        id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90",
    )
    assert declared.spec("a").delay is None
    assert bound.options(delay=1).spec("a").delay == 1
    handle = bound.submit("a")
    info = handle.status()
    assert (info.id, info.queue, info.priority, info.state) == (
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90",
        "mail",
        210,
        "scheduled",
    )
    assert repr(bound) == f"<BoundTask {declared.name}>"
    with pytest.raises(TypeError, match="Did you mean 'delay'"):
        declared.options(dellay=5)  # type: ignore[call-arg]


def test_limit_keys_can_be_computed_from_arguments(app: App) -> None:
    def key(to: str, **_more: Any) -> str | None:
        return to or None

    limited = app.task(concurrency_key=key, concurrency=2, rate_key="all", rate="5/s", order_key=key, fair_key=key)(
        send
    )
    spec = limited.spec("ana")
    assert (spec.concurrency_key, spec.concurrency, spec.rate_key, spec.rate) == ("ana", 2, "all", "5/s")
    assert (spec.order_key, spec.fair_key) == ("ana", "ana")
    without_key = limited.spec("")
    assert (without_key.concurrency_key, without_key.concurrency, without_key.rate, without_key.fair_key) == (
        None,
        None,
        "5/s",
        None,
    )
    assert limited.submit("").outcome == limited.submit("ana").outcome == "created"
    with pytest.raises(InvalidRequest, match="requires a concurrency_key"):
        app.task(name="wrong", concurrency=2)(send)


def test_tags_can_be_computed_from_arguments(app: App) -> None:
    task = app.task(tags=lambda to, body: [to, f"body:{body}"])(send)
    assert task.submit("ana", "b").status().tags == ("ana", "body:b")
    assert task.options(tags=["fixed"]).spec("ana").tags == ("fixed",)
    assert task.options(tags=None).spec("ana").tags == ()
    assert task.options(tags=lambda to: None).spec("ana").tags == ()
    assert [handle.status().tags[0] for handle in task.submit_many([("a",), ("b",)])] == ["a", "b"]
    with pytest.raises(InvalidRequest, match="must be a list of strings"):
        task.options(tags=lambda to: to).spec("ana")
    with pytest.raises(InvalidRequest, match=r"`tags=`.*\.options\(tags="):
        task.call(("ana",), {}, "body")


def test_unique_key_can_be_computed_from_arguments(app: App) -> None:
    by_user = app.task(unique=lambda to, *_args, **_kwargs: f"to:{to}")(send)
    first, second, other = by_user.submit("a"), by_user.submit("a", "again"), by_user.submit("b")
    assert (first.outcome, second.outcome, other.outcome) == ("created", "duplicate", "created")
    assert second == first
    assert second.id == first.id
    assert hash(second) == hash(first)
    assert other != first
    pending = Unique("k", during="pending")
    assert by_user.options(unique=pending).spec("a").unique == pending
    assert by_user.options(unique=None).spec("a").unique is None
    assert app.task(name="fixed", unique="one")(send).submit("a").outcome == "created"
    assert app.tasks["fixed"].submit("b").outcome == "duplicate"


@pytest.mark.parametrize(
    ("key", "expected_keys"),
    [
        (lambda to: to, ["a", "a", "a"]),
        (lambda body: body, ["hi", "b", "c"]),
        (lambda body, to: to + body, ["ahi", "ab", "ac"]),
        (lambda *args, **kwargs: f"{args}{kwargs}", ["('a',){}", "('a', 'b'){}", "(){'to': 'a', 'body': 'c'}"]),
        (lambda first, *rest, **named: first, ["a", "a", TypeError]),
        (lambda: "all", ["all"] * 3),
    ],
)
def test_key_function_receives_the_arguments_that_it_names(app: App, key: Any, expected_keys: list[Any]) -> None:
    """They may be passed by position or keyword, or left to their defaults."""
    task = app.task(order_key=key)(send)
    for args, kwargs, expected in (
        (("a",), {}, expected_keys[0]),
        (("a", "b"), {}, expected_keys[1]),
        ((), {"to": "a", "body": "c"}, expected_keys[2]),
    ):
        if expected is TypeError:
            with pytest.raises(TypeError):
                task.spec(*args, **kwargs)
        else:
            assert task.spec(*args, **kwargs).order_key == expected


def test_arguments_are_validated_at_submission(app: App) -> None:
    task = app.task(send)
    for args, kwargs, text in (
        ((), {}, "send() is missing argument 'to'"),
        (("a",), {"bcc": 1}, "has no argument 'bcc' (its parameters: to, body, cc)"),
        ((5,), {}, "argument 'to': must be str, not an int (5)"),
        (("a",), {"cc": [1]}, "argument 'cc'[0]: must be str"),
        (("a",), {"cc": {"x"}}, "argument 'cc'"),
    ):
        with pytest.raises(InvalidRequest) as caught:
            task.submit(*args, **kwargs)  # type: ignore[arg-type]
        assert text in caught.value.message
    assert app.client.list().tasks == []


def test_submit_many_uses_one_request(app: App, worker: Worker) -> None:
    task = app.task(send)
    handles = task.submit_many([("a",), {"to": "bb", "body": ""}, ["ccc", "d"]])
    assert [handle.outcome for handle in handles] == ["created"] * 3
    worker.run()
    assert [handle.result(5) for handle in handles] == [3, 2, 4]
    assert task.submit_many([]) == []
    assert task.options(queue="q").submit_many(("a",) for _ in range(3))[2].status().queue == "q"


@pytest.mark.parametrize(
    ("calls", "text"),
    [
        ([("a",), (5,)], "call 1 of the batch: argument 'to': must be str"),
        ([("a",), {}], "send() is missing argument 'to'"),
        (["abc"], "call 0 of the batch: a call is 'abc': must be a tuple"),
        ([("a",), ("b",), 5], "call 2 of the batch"),
    ],
)
def test_batch_with_an_invalid_call_is_not_sent(app: App, calls: list[Any], text: str) -> None:
    task = app.task(send)
    with pytest.raises(InvalidRequest) as caught:
        task.submit_many(calls)
    assert text in caught.value.message
    assert app.client.list().tasks == []


def test_batch_reports_rejected_items_and_accepts_the_rest(app: App, worker: Worker) -> None:
    task = app.task(send)
    first = task.options(idempotency_key="k").submit("a")
    with pytest.raises(BatchRefused) as caught:
        task.options(idempotency_key="k").submit_many([("a",), ("b",), ("c",)])
    assert caught.value.message.startswith(
        "2 of 3 calls were not accepted (positions 1, 2). Call 1 has the outcome 'conflict': "
    )
    items = caught.value.items
    assert [item.outcome for item in items] == ["duplicate", "conflict", "conflict"]
    assert items[0].id == first.id
    assert isinstance(items[1].error, Conflict)
    for do in (items[1].result, items[1].status, items[1].cancel, items[1].explain, items[1].events):
        with pytest.raises(Conflict):
            do()
    worker.run()
    assert items[0].result(5) == 3


def test_atomic_batch_is_all_or_nothing(app: App) -> None:
    task = app.task(send)
    assert len(task.submit_many([("a",), ("b",)], atomic=True)) == 2
    with pytest.raises(BatchRefused, match="none of its tasks was submitted"):
        task.options(priority=999).submit_many([("a",), ("b",)], atomic=True)


def test_batch_items_equal_single_submissions(app: App) -> None:
    class Odd:
        """A codec whose content type depends on the value."""

        def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
            return f"x/{value['to']}", value["to"].encode()

        def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
            return data

    plain, odd = app.task(send), app.task(name="odd", codec=Odd())(send)
    calls: list[Any] = [("a",), {"to": "b", "body": "c"}, ("d", "e")]
    for task in (plain, odd):
        bound = task.options(queue="q", timeout=5, tags=["x"], headers={"h": "v"}, retry=Retry(3))
        for many, call in zip(bound.submit_many(calls), calls, strict=True):
            alone = bound.submit(**call) if isinstance(call, dict) else bound.submit(*call)
            one, other = many.status(), alone.status()
            for name in ("type", "queue", "payload", "content_type", "timeout", "tags", "headers", "retry"):
                if hasattr(one, name):
                    assert getattr(one, name) == getattr(other, name), name
    with pytest.raises(BatchRefused) as refused:
        plain.options(delay="soon").submit_many(calls)
    assert [item.outcome for item in refused.value.items] == ["invalid"] * 3


def test_typed_arguments_and_results(app: App, worker: Worker) -> None:
    @app.task
    def cheapest(items: list[Item], floor: Item | None = None) -> Item:
        return min([*items, *([floor] if floor else [])], key=lambda item: item.price)

    items = [Item("a", 3), Item("b", 2)]  # type: ignore[arg-type]
    handle = cheapest.submit(items)
    worker.run()
    assert handle.result(0) == Item("b", Decimal(2))
    with pytest.raises(InvalidRequest, match=r"argument 'items'\[0\]\.price"):
        cheapest.submit([Item("a", 0.1)])


def test_every_call_has_the_dependencies_of_a_generator() -> None:
    @App().task
    def merge(number: int) -> None: ...

    bound = merge.options(depends_on=(bytes([number]) * 16 for number in range(2)))
    assert [len(list(bound.spec(number).depends_on)) for number in range(3)] == [2, 2, 2]
