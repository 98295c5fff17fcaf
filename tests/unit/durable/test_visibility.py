"""What operators see of a durable task: failing steps, children with compensations, and calls that replays repeat."""

import asyncio
import logging
from contextlib import suppress
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from tq import App, Fatal, Retry, TaskFailed, group, sleep, step
from tq.client.operations import steps as client_steps
from tq.durable.operations import wrong_calls
from tq.testing import inline, memory_broker
from tq.util.warn_once import OnceLogger

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

HOURLY = Retry(max_attempts=3, backoff_base=3_600, factor=1, jitter=0)


@pytest.mark.parametrize("decorator", ["task", "durable_task"])
@pytest.mark.parametrize("other_branch", ["steps", "signal"])
@pytest.mark.parametrize("failures", [2, 3])
def test_failing_step_is_reported_until_it_ends(decorator, other_branch, failures):
    app, tries = App(runtime="asyncio"), []
    go = app.signal("go")

    @step(name="order", retry=HOURLY)
    async def order() -> None:
        tries.append(None)
        if len(tries) <= failures:
            raise ConnectionError(f"outage {len(tries)}")

    @step(name="count")
    async def count(number: int) -> None: ...

    async def other() -> None:
        for number in range(30):
            await count(number)
        if other_branch == "signal":
            with suppress(Exception):
                await go.areceive(timeout=5_000)

    @getattr(app, decorator)(name="job")
    async def job() -> None:
        await asyncio.gather(order(), other(), return_exceptions=True)
        await sleep(timedelta(days=9))

    with capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        for number in (1, 2):
            broker.advance(3_000)
            explanation = app.client.explain(handle.id)
            assert explanation.facts["failing_step"] == ["order", number, f"ConnectionError: outage {number}"]
            assert f"outage {number}" in explanation.why
            assert "sleeping" not in explanation.why
        broker.advance(9_000)
        assert "failing_step" not in app.client.explain(handle.id).facts
    assert [(line["tries"], line["error"]) for line in logs if "tries" in line] == [
        (1, "ConnectionError: outage 1"),
        (2, "ConnectionError: outage 2"),
    ]


def test_cancelled_task_has_no_failing_step():
    app = App()

    @app.durable_task(name="job")
    def job() -> None:
        step(name="order", retry=HOURLY)(lambda: 1 / 0)()

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(60)
        handle.cancel()
        assert "failing_step" not in app.client.explain(handle.id).facts


def declare_saga(body):
    app, undone = App(runtime="asyncio"), []

    @app.task(name="delete")
    async def delete(name: int) -> None:
        undone.append(name)

    @app.task(name="create")
    async def create(name: int) -> int:
        return name

    @app.task(name="notify")
    async def notify(name: int) -> None: ...

    @app.durable_task(name="saga", wait_for_cleanup=True)
    async def saga() -> None:
        await body(create.options(undo=delete), notify, delete)
        raise Fatal("declined")

    return app, saga, undone


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (lambda create, *_: create.task(1), [("create", True)]),
        (lambda create, *_: create.asubmit(1), [("create", True)]),
        (lambda create, notify, _: create.task(1).then(notify), [("create", True), ("notify", False)]),
        (lambda create, *_: group(map(create.task, (1, 2))), [("create", True), ("create", True), ("group", False)]),
    ],
)
def test_child_with_a_compensation_is_listed_once(body, expected):
    app, saga, _undone = declare_saga(body)
    with memory_broker() as broker:
        broker.run(app)
        handle = saga.submit()
        broker.advance(600)
        entries = app.client.steps(handle.id).steps
        assert [(entry.name, entry.undo is not None) for entry in entries] == expected
        assert {entry.kind for entry in entries} == {"task"}
        for entry in filter(lambda entry: entry.undo, entries):
            assert (app.client.get(entry.tasks[0]).type, app.client.get(entry.undo).type) == ("create", "delete")


@pytest.mark.parametrize("work", ["steps", "children", "group"])
def test_compensations_share_one_read_of_a_long_history(work, monkeypatch):
    async def body(create, _notify, delete):
        async def book(name: int) -> None: ...

        if work == "group":
            await group(map(create.task, range(25)))
            return
        for number in range(25):
            await (step(name="book", undo=delete)(book)(number) if work == "steps" else create.task(number))

    app, saga, undone = declare_saga(body)
    reads, read = [], client_steps.list_entries
    monkeypatch.setattr(client_steps, "list_entries", lambda rows: reads.append(None) or read(rows))
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed):
            saga.submit().result()
        broker.advance(600)
    assert (sorted(undone), len(reads)) == (list(range(25)), 1)


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.parametrize(
    ("case", "is_mistake"),
    [
        ("async", True),
        ("def", True),
        ("batch", True),
        ("in a step", False),
        ("as a step", False),
        ("child", False),
        ("function", False),
        ("made of steps", False),
        ("durable", False),
        ("plain caller", False),
    ],
)
@pytest.mark.usefixtures("lenient_histories")
def test_direct_call_that_replays_repeat_is_reported_once(case, is_mistake, runtime, caplog, monkeypatch):
    monkeypatch.setattr(wrong_calls, "_REPEATED_CALLS", OnceLogger())
    app = App(runtime=runtime)

    async def one() -> int:
        return 1

    def one_each(items: list[int]) -> list[int]:
        return [1] * len(items)

    async def in_step() -> int:
        return await step(name="inner")(one)()

    async def call_def() -> int:
        return blocking()

    async def call_batch() -> int:
        return batch([5])[0]

    async def call_callee() -> int:
        return await callee()

    callee, blocking = app.task(name="callee")(one), app.task(name="blocking")(lambda: 1)
    batch = app.batch_task(name="batch", size=2)(one_each)
    call = {
        "def": call_def,
        "batch": call_batch,
        "in a step": step(name="outer")(call_callee),
        "as a step": step(name="outer")(callee),
        "child": callee.task,
        "function": callee.function,
        "made of steps": app.task(name="steps")(in_step),
        "durable": app.durable_task(name="durable")(one),
    }.get(case, callee)

    @(app.task if case == "plain caller" else app.durable_task)(name="job")
    async def job() -> int:
        total = await call()
        await sleep(3_600)
        return total + await call()

    with inline(app):
        assert job.submit().result() == 2
    assert len([record for record in caplog.records if "directly" in record.getMessage()]) == is_mistake


@pytest.mark.usefixtures("lenient_histories")
def test_log_handler_that_submits_the_warning_does_not_pause_the_replay(monkeypatch):
    app, alerts = App(), []
    alert, pure = app.task(name="alert")(lambda: alerts.append(1)), app.task(name="pure")(lambda: None)

    class Alerting(logging.Handler):
        def emit(self, record):
            alert.submit()

    @app.durable_task
    def job() -> None:
        pure()
        sleep(3_600)

    monkeypatch.setattr(logging.getLogger("tq.app"), "handlers", [Alerting()])
    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(3_700)
        assert (broker.client.get(handle.id).state, alerts) == ("completed", [1])


@pytest.mark.parametrize("kind", ["def", "async def", "batch"])
@pytest.mark.usefixtures("lenient_histories")
def test_direct_call_uses_a_patched_function(kind, monkeypatch):
    app = App(runtime="asyncio")

    def real(items: list[int]) -> list[int]:
        return items

    async def real_async(items: list[int]) -> list[int]:
        return items

    declare = app.batch_task(name="callee", size=2) if kind == "batch" else app.task(name="callee")
    callee = declare(real_async if kind == "async def" else real)
    monkeypatch.setattr(callee, "function", lambda _items: real_async([2]) if kind == "async def" else [2])

    @app.durable_task(name="caller")
    async def caller() -> list[int]:
        return await callee([1]) if kind == "async def" else callee([1])

    with inline(app):
        assert caller.submit().result() == [2]
