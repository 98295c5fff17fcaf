"""Steps and waits in functions that are not durable: plain tasks, hooks and compensations."""

import asyncio
from contextlib import suppress
from uuid import UUID, uuid4

import pytest

from tests.support.blocking_waits import block_for
from tq import App, Fatal, Finished, Retry, TaskFailed, current, first, group, now, sleep, step
from tq.testing import inline, memory_broker

DAY = 86_400
KINDS = ["task", "hook", "compensation"]


def declare(app, kind, body, **options):
    """Declare ``body`` as the function ``subject`` of that kind, and return a task whose submission leads to it."""
    if kind == "hook":
        watched = app.task(name="watched")(lambda: None)

        @app.on_finished(watched, name="subject", queue="hooks", states=["completed"], **options)
        def hook(_finished: Finished[None]) -> None:
            body()

        return watched
    subject = (app.durable_task if kind == "durable" else app.task)(name="subject", **options)(lambda: body())
    if kind != "compensation":
        return subject

    @app.durable_task(name="saga")
    def saga() -> None:
        step(lambda: None, name="book", undo=subject)()
        raise Fatal("declined")

    return saga


def find_subject(broker):
    (task,) = broker.client.list(type="subject").tasks
    return broker.client.get(task.id)


def is_paused(broker):
    task = find_subject(broker)
    return (task.state, task.reason) == ("waiting", "diverged")


def fail_once():
    if current().attempt == 1:
        raise ConnectionError


# ---- Checked steps -----------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", KINDS)
def test_step_with_other_arguments_pauses_the_retry_and_its_tries_repeat_nothing(kind):
    effects = []

    def deploy(reference):
        def body():
            effects.append("mail")
            step(lambda _reference: effects.append("charge"), name="charge")(reference())
            fail_once()

        app = App()
        return app, declare(app, kind, body)

    with memory_broker() as broker:
        app, task = deploy(lambda: current().attempt)
        worker = broker.run(app)
        task.submit()
        broker.advance(DAY)
        assert (effects, is_paused(broker)) == (["mail", "charge", "mail"], True)
        worker.stop()
        broker.run(deploy(lambda: 1)[0])
        broker.advance(DAY)
        assert (effects.count("charge"), find_subject(broker).state) == (1, "completed")


PRELUDES = {
    "clock": lambda _app: now(),
    "submission": lambda app: app.tasks["child"].submit(),
    "batch": lambda app: app.tasks["child"].submit_many([()]),
    "result": lambda app: block_for(app.tasks["child"].submit()),
    "group's result": lambda app: block_for(group([app.tasks["child"].task()]).submit()),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("prelude", PRELUDES)
def test_unchanged_code_before_the_first_step_does_not_pause_the_retry(prelude, kind):
    app, effects = App(), []
    app.task(name="child")(lambda: effects.append("child"))

    def body():
        PRELUDES[prelude](app)
        step(effects.append, name="charge")("charge")
        now()
        fail_once()

    task = declare(app, kind, body)
    with memory_broker() as broker:
        broker.run(app)
        task.submit()
        broker.advance(600)
        assert find_subject(broker).state == "completed"
    assert sorted(effects) == ["charge"] + ["child"] * (prelude != "clock")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ending", ["returns", "raises"])
def test_retry_may_end_before_its_stored_steps(ending, kind):
    app, effects = App(), []

    @step(name="card")
    def card() -> None:
        effects.append("card")
        raise ValueError("declined")

    def body():
        if current().attempt == 2:
            if ending == "returns":
                return
            raise ConnectionError
        with suppress(ValueError):
            card()
        step(effects.append, name="invoice")("invoice")
        fail_once()

    task = declare(app, kind, body)
    with memory_broker() as broker:
        broker.run(app)
        task.submit()
        broker.advance(600)
        assert (find_subject(broker).state, effects) == ("completed", ["card", "invoice"])


@pytest.mark.parametrize(("options", "delay_s"), [({}, 0), ({"undo_after": 3600}, 3600)])
def test_plain_task_waits_for_its_cleanup_unless_it_has_undo_after(options, delay_s):
    app, released = App(), []
    release = app.task(name="release")(lambda: released.append(1))

    @app.task(retry=Retry(max_attempts=1), **options)
    def trip() -> None:
        step(lambda: None, name="book", undo=release)()
        raise ConnectionError

    with inline(app) as broker:
        with pytest.raises(TaskFailed):
            trip.submit().result()
        assert released == [1] * (not delay_s)
        broker.advance(delay_s + 60)
    assert released == [1]


def test_plain_task_keeps_its_slot_during_the_backoff_of_a_step():
    app, effects = App(), []

    @step(name="charge", retry=Retry(max_attempts=3, backoff_base=60))
    def charge() -> None:
        effects.append("try")
        if effects.count("try") < 3:
            raise ConnectionError

    @app.task
    def order() -> None:
        effects.append("mail")
        charge()

    with memory_broker() as broker:
        broker.run(app)
        order.submit().result(timeout=DAY)
    assert effects == ["mail", "try", "try", "try"]


# ---- Waits -------------------------------------------------------------------------------------------


def catch_everything(_app):
    with suppress(BaseException):
        sleep(60)


WAITS = {
    "sleep": lambda _app: sleep(60),
    "caught": catch_everything,
    "child": lambda app: app.tasks["other"].task().result(),
    "first": lambda app: first(app.tasks["other"].task(), 60),
}
WAITS_AFTER_A_STEP = WAITS | {"handle": lambda app: app.tasks["other"].submit().result()}


def deploy_waiting(kind, wait, effects, *, has_step):
    def body():
        effects.append("unrecorded")
        app.tasks["child"].submit()
        if has_step:
            step(effects.append, name="charge", undo=refund)("charge")
        wait(app)
        step(effects.append, name="ship")("ship")

    app = App()
    app.task(name="child")(lambda: effects.append("child"))
    app.task(name="other")(lambda: None)
    refund = app.task(name="refund")(lambda _effect: effects.append("refund"))
    return app, declare(app, kind, body)


def recorded(effects):
    return sorted(effect for effect in effects if effect != "unrecorded")


@pytest.mark.roles(app="operator", reason="retries a task")
@pytest.mark.parametrize("wait", WAITS)
def test_plain_task_without_a_step_fails_at_a_wait_and_its_retry_repeats_no_submission(wait):
    effects = []
    with memory_broker() as broker:
        app, task = deploy_waiting("task", WAITS[wait], effects, has_step=False)
        worker, handle = broker.run(app), task.submit()
        with pytest.raises(TaskFailed, match="durable_task"):
            handle.result()
        broker.advance(60)
        assert (sorted(effects), broker.client.list(type="other").tasks) == (["child", "unrecorded"], [])
        worker.stop()
        broker.run(deploy_waiting("durable", WAITS[wait], effects, has_step=False)[0])
        handle.retry()
        handle.result(timeout=DAY)
    assert recorded(effects) == ["child", "ship"]


@pytest.mark.parametrize("wait", WAITS_AFTER_A_STEP)
def test_plain_task_with_a_step_pauses_at_a_wait_until_it_is_durable(wait):
    effects = []
    with memory_broker() as broker:
        for kind in ("task", "task", "durable"):
            app, task = deploy_waiting(kind, WAITS_AFTER_A_STEP[wait], effects, has_step=True)
            worker = broker.run(app)
            if not effects:
                task.submit()
            broker.advance(DAY / 4)
            if kind == "task":
                assert (sorted(effects), is_paused(broker)) == (["charge", "child", "unrecorded"], True)
                assert "durable_task" in broker.client.explain(find_subject(broker).id).why
            worker.stop()
        assert (find_subject(broker).state, recorded(effects)) == ("completed", ["charge", "child", "ship"])


@pytest.mark.roles(app="operator", reason="resolves a pause")
def test_task_whose_wait_was_removed_continues_with_skip():
    effects = []
    with memory_broker() as broker:
        app, task = deploy_waiting("task", WAITS["sleep"], effects, has_step=True)
        worker, handle = broker.run(app), task.submit()
        broker.advance(60)
        worker.stop()
        broker.run(deploy_waiting("task", lambda _app: None, effects, has_step=True)[0])
        broker.client.resolve(handle.id, "skip")
        handle.result(timeout=DAY)
    assert recorded(effects) == ["charge", "child", "ship"]


@pytest.mark.parametrize("has_step", [True, False])
def test_refusal_stops_the_other_branches_of_a_coroutine(has_step):
    app, effects = App(), []

    @step(name="work")
    async def work(name: str) -> None:
        effects.append(name)

    async def later():
        await asyncio.sleep(1)
        await work("later")

    @app.task(name="subject")
    async def subject() -> None:
        if has_step:
            await work("first")
        await asyncio.gather(later(), wait(), return_exceptions=True)

    async def wait():
        await sleep(60)

    with memory_broker() as broker:
        broker.run(app)
        subject.submit()
        broker.advance(600)
        assert (effects, find_subject(broker).state) == ((["first"], "waiting") if has_step else ([], "dead"))


@pytest.mark.parametrize("kind", ["hook", "compensation"])
@pytest.mark.parametrize("wait", sorted(WAITS_AFTER_A_STEP.keys() - {"caught"}))
def test_hooks_and_compensations_may_wait(wait, kind):
    effects = []
    with memory_broker() as broker:
        app, task = deploy_waiting(kind, WAITS_AFTER_A_STEP[wait], effects, has_step=True)
        broker.run(app)
        task.submit()
        broker.advance(600)
        assert (find_subject(broker).state, recorded(effects)) == ("completed", ["charge", "child", "ship"])


def test_history_of_a_durable_task_keeps_its_waits_under_the_plain_decorator():
    effects = []
    with memory_broker() as broker:
        app, task = deploy_waiting("durable", WAITS["sleep"], effects, has_step=True)
        worker, handle = broker.run(app), task.submit()
        broker.advance(30)
        worker.stop()
        broker.run(deploy_waiting("task", WAITS["sleep"], effects, has_step=True)[0])
        handle.result(timeout=600)
    assert recorded(effects) == ["charge", "child", "ship"]


def test_plain_task_may_submit_wait_in_its_slot_and_delegate():
    app = App()

    @app.task
    def double(number: int) -> int:
        return 2 * number

    @app.task
    def parent() -> list[int]:
        current().checkpoint(b"saved")
        return group([double.task(block_for(double.submit(1)))])

    with inline(app):
        assert parent.submit().result() == [4]


def test_plain_task_may_continue_as_new_with_an_id():
    app = App()

    @app.task
    def poll(order: UUID, run: int) -> int:
        return run if run == 3 else poll.continue_as_new(order, run + 1)

    with inline(app):
        assert poll.submit(uuid4(), 1).result() == 3
