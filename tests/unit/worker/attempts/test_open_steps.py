"""A compensation waits for its step for as long as a live worker is running that step."""

import asyncio
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, only_message, task_id
from tq import App, Fatal, Retry, current, step
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.durable.open_steps import StepTrackingPool
from tq.model.enums import CANCELLED
from tq.protocol import messages as m
from tq.testing import memory_broker
from tq.util.running_task import CURRENT_STEP
from tq.worker.attempts.tracker import OPEN_STEP_POLL_MS
from tq.worker.context import CURRENT

app = App()
effects: list[str] = []


@app.task
async def destroy() -> None:
    effects.append("destroyed")


@step(undo=destroy)
async def create() -> None:
    if current().attempt > 1:
        raise Fatal("the machine is being created")
    for _ in range(200):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(1)
    effects.append("created")


@app.durable_task(runtime="asyncio", retry=Retry(max_attempts=2), wait_for_cleanup=False)
async def provision() -> None:
    await create()


@pytest.mark.parametrize(
    ("options", "is_cancelled"), [({}, True), ({"deadline": 3}, False), ({"timeout": 3}, False)], ids=str
)
def test_compensation_runs_after_a_step_that_does_not_stop(options, is_cancelled):
    effects.clear()
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        handle = provision.options(**options).submit()
        broker.advance(1)
        if is_cancelled:
            handle.cancel(grace=1)
        broker.advance(150)
        assert (handle.status().state in ("cancelled", "dead"), effects) == (True, [])
        broker.advance(100)
        assert effects == ["created", "destroyed"]


class Call:
    name, has_undo = "create", True


@pytest.mark.parametrize("outlasts_grace", [False, True])
@pytest.mark.parametrize("has_undo", [True, False], ids=["compensation", "blocks"])
def test_cancellation_is_not_reported_while_the_step_has_a_thread(has_undo, outlasts_grace):
    rig, release = CoreRig(), threading.Event()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    waits = SimpleNamespace(children_to_cancel=lambda: None)
    step_log = attempt.context.step_log = SimpleNamespace(running={Call(): None}, children=None, waits=waits)
    if not has_undo:
        step_log.running, step_log.children, step_log.is_durable = {}, object(), True

    async def start_job():
        CURRENT.set(attempt.context)
        CURRENT_STEP.set(bytes)
        pool.submit(release.wait, 60)

    def reports(ms):
        return [message for message in rig.advance(ms) if isinstance(message, m.TaskResult)]

    with StepTrackingPool(1) as pool:
        asyncio.run(start_job())
        rig.core.attempts.cancel([[task_id(1), 1, 1_000]])
        step_log.running.clear()
        rig.core.on_finished(attempt, STOPPED_OUTCOME)
        assert reports(2_000 if outlasts_grace else 500) == []
        if has_undo:
            assert rig.core.attempts.list_for_heartbeat() == [[task_id(1), 1]]
        release.set()
    if outlasts_grace:
        assert (reports(OPEN_STEP_POLL_MS), rig.core.attempts.list_for_heartbeat()) == ([], [])
    else:
        assert only_message(reports(OPEN_STEP_POLL_MS), m.TaskResult).items == [[task_id(1), 1, CANCELLED, None]]
