"""Tests of ``continue_as_new`` in tasks that run on the in-memory broker."""

import asyncio
from contextlib import suppress

import pytest
import trio
from structlog.testing import capture_logs

from tq import App, Fatal, NotInHandler, Retry, TaskFailed, WaitTimeout, current, first, sleep, step
from tq.testing import crash_at_each_step, inline, memory_broker

app = App(runtime="trio")
calls: list[tuple[str, str]] = []


@pytest.fixture(autouse=True)
def _clear_calls() -> None:
    calls.clear()


@step
def bill() -> None:
    calls.append(("bill", current().step_id))


@app.task
def mail() -> None:
    calls.append(("mail", current().id))


@app.durable_task(unique="customer")
def subscription(period: int) -> int:
    bill()
    mail.submit()
    sleep(3600)
    if period < 3:
        try:
            subscription.continue_as_new(period + 1)
        except Exception as error:
            raise Fatal("the handler caught the restart") from error
    return period


@app.durable_task
async def on_trio(period: int, *, fails: bool = False) -> int:
    async def restart() -> None:
        on_trio.continue_as_new(period + 1)

    async def other_branch() -> None:
        try:
            await sleep(3600)
        finally:
            if fails:
                raise Fatal("cleanup failed")

    if period < 3:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other_branch)
            nursery.start_soon(restart)
    return period


@app.durable_task(runtime="asyncio")
async def on_asyncio(period: int) -> int:
    async def restart() -> None:
        await sleep(1)
        on_asyncio.continue_as_new(period + 1)

    if period < 3:
        async with asyncio.TaskGroup() as group:
            group.create_task(restart())
    return period


@app.task
def one() -> int:
    return 1


@step
def continue_in_step() -> None:
    misuse.continue_as_new("again")


@app.task
def misuse(kind: str) -> str:
    try:
        if kind == "in a step":
            continue_in_step()
        elif kind == "another type":
            one.continue_as_new()
        misuse.continue_as_new()  # type: ignore[call-arg]
    except Exception as error:  # noqa: BLE001 - the test checks the type
        return type(error).__name__


@app.task(unique="loop")
def resubmits() -> None:
    bill()
    resubmits.submit()


def test_each_run_repeats_equal_calls_under_new_ids() -> None:
    with inline(app):
        assert subscription.submit(1).result() == 3
    assert sorted(name for name, _id in calls) == ["bill"] * 3 + ["mail"] * 3
    assert len(set(calls)) == 6


@pytest.mark.slow
def test_crash_at_any_write_neither_skips_nor_adds_a_run() -> None:
    crash_at_each_step(subscription, 2)


def test_branch_of_an_async_task_can_continue() -> None:
    with inline(app):
        assert (on_trio.submit(1).result(), on_asyncio.submit(1).result()) == (3, 3)


def test_failure_in_another_branch_fails_the_task() -> None:
    with inline(app), pytest.raises(TaskFailed, match="cleanup failed"):
        on_trio.submit(1, fails=True).result()


def test_new_arguments_replace_the_result_of_a_parent() -> None:
    with inline(app):
        assert one.task().then(on_asyncio).submit().result() == 3


def test_misplaced_or_invalid_call_raises() -> None:
    with inline(app):
        errors = [misuse.submit(kind).result() for kind in ("in a step", "another type", "missing argument")]
    assert errors == ["InvalidState", "InvalidState", "InvalidRequest"]
    with pytest.raises(NotInHandler):
        one.continue_as_new()


def test_submission_that_duplicates_its_own_task_warns_once() -> None:
    with capture_logs() as logs, inline(app):
        resubmits.submit().result()
    assert sum("continue_as_new" in line.get("hint", "") for line in logs) == 1


@pytest.mark.usefixtures("unchecked_histories")
@pytest.mark.parametrize("decorator", ["task", "durable_task"])
@pytest.mark.parametrize("use", ["submitted", "timed out", "lost a race", "lost a short race"])
@pytest.mark.parametrize(("key", "states"), [(None, ["cancelled"] * 2), ("shared", ["waiting"])])
def test_promise_without_a_key_is_closed_with_its_run(
    decorator: str, use: str, key: str | None, states: list[str]
) -> None:
    app = App()
    approval = app.promise("approval", bool)

    @getattr(app, decorator)(name="review")
    def review(run: int) -> None:
        if run == 3:
            sleep(86_400)
        bill()
        request = approval.task(key=key)
        if use == "submitted":
            request.submit()
        elif use == "timed out":
            with suppress(WaitTimeout):
                request.result(timeout=60)
        else:
            first(request, 60 if use == "lost a race" else 0.1)
        review.continue_as_new(run + 1)

    with memory_broker() as broker:
        broker.run(app)
        review.submit(1)
        broker.advance(600)
        assert [promise.state for promise in broker.client.list(type="approval").tasks] == states


def declare_loop(**options):
    """Declare a loop whose second run has the options, and whose third run fails or takes 40 seconds."""
    app = App(runtime="asyncio")

    @app.durable_task(name="loop", priority=10, timeout=50)
    async def loop(run: int, then: str) -> None:
        if run < 3:
            (loop.options(**options) if run == 1 else loop).continue_as_new(run + 1, then)
        if then == "fail":
            raise ConnectionError
        await asyncio.sleep(40)

    return app, loop


@pytest.mark.parametrize("has_queue_defaults", [False, True])
@pytest.mark.parametrize(
    "retry", [Retry(max_attempts=5), Retry(max_attempts=3, backoff_base=1000, jitter=0, cap=1000)], ids=["5", "3"]
)
def test_new_options_apply_to_all_later_runs(retry: Retry, has_queue_defaults: bool) -> None:
    app, loop = declare_loop(priority=220, retry=retry)
    with memory_broker() as broker:
        if has_queue_defaults:
            broker.client.set_queue("default", retry=Retry(max_attempts=1))
        broker.run(app)
        handle = loop.submit(1, "fail")
        broker.advance(1500)
        assert (handle.status().state == "dead") == (retry.max_attempts == 5)
        broker.advance(1500)
        status = handle.status()
        assert (status.state, status.attempt, status.priority, status.timeout) == ("dead", retry.max_attempts, 220, 50)


@pytest.mark.parametrize(("timeout", "state"), [(30, "dead"), (45, "completed")])
def test_new_timeout_replaces_the_old_one(timeout: int, state: str) -> None:
    app, loop = declare_loop(timeout=timeout, retry=Retry(max_attempts=1))
    with memory_broker() as broker:
        broker.run(app)
        handle = loop.options(timeout=5).submit(1, "sleep")
        broker.advance(100)
        assert handle.status().state == state


@pytest.mark.parametrize("options", [{"queue": "other"}, {"timeout": None}, {"priority": 256}], ids=str)
def test_unchangeable_or_invalid_option_is_rejected(options: dict) -> None:
    app, loop = declare_loop(**options)
    with inline(app), pytest.raises(TaskFailed, match=next(iter(options))):
        loop.submit(1, "sleep").result()
