"""A worker asks for a hold before anything that could start a compensation, and for as long as the work runs."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, only_message, task_id
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.durable.open_steps import StepTrackingPool, track_abandoned_thread
from tq.errors import Unsupported
from tq.protocol import messages as m
from tq.protocol.outcomes import build_failure
from tq.util.running_task import CURRENT_STEP
from tq.worker.attempts.undo_holds import RENEWAL_MS_MAX
from tq.worker.context import CURRENT


def start():
    rig = CoreRig(concurrency=1, prefetch_max=0)  # No claim remains unanswered.
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    return rig, attempt


def cancel(rig):
    rig.core.attempts.cancel([[task_id(1), 1, 1_000]])


def kinds(messages):
    return [type(each) for each in messages if isinstance(each, (m.HoldUndos, m.TaskResult, m.DeregisterWorker))]


def take_holds(rig, ms):
    """Advance time with a responsive broker, and return the items of the holds."""
    items = []
    for step_ms in [1_000] * (ms // 1_000) or [0]:
        for message in rig.advance(step_ms):
            rig.core.on_message(m.HoldUndosReply(message.rid))  # Any message also shows that the broker is alive.
            items += message.items if isinstance(message, m.HoldUndos) else []
    return items


def test_hold_precedes_the_outcome_on_every_connection():
    rig, attempt = start()
    cancel(rig)
    rig.core.on_finished(attempt, STOPPED_OUTCOME)
    assert kinds(rig.advance(0)) == [m.HoldUndos, m.TaskResult]
    rig.core.on_disconnected()
    rig.connect()
    assert kinds(rig.step()) == [m.HoldUndos, m.TaskResult]


def test_hold_precedes_an_immediate_exit():
    rig, _attempt = start()
    assert kinds(rig.core.final_messages()) == [m.HoldUndos, m.DeregisterWorker]


def test_rejected_hold_is_dropped():
    rig, _attempt = start()
    cancel(rig)
    rig.core.on_request_failed(only_message(rig.advance(0), m.HoldUndos).rid, Unsupported("unknown request"))
    assert take_holds(rig, 1_000) == []


def test_hold_of_a_hung_handler_is_renewed_for_a_limited_time():
    rig, _attempt = start()
    cancel(rig)
    assert take_holds(rig, 0) == [[task_id(1), False]]
    interval_ms = rig.core.registration.heartbeat_ms
    for _ in range(RENEWAL_MS_MAX // interval_ms - 1):
        assert take_holds(rig, interval_ms) == [[task_id(1), False]]
    assert take_holds(rig, interval_ms) == []


class Call:
    name, has_undo = "create", True


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("is_abandoned", [False, True], ids=["job", "abandoned thread"])
def test_failure_is_held_while_a_thread_runs(is_abandoned, is_in_step):
    (rig, attempt), release = start(), threading.Event()
    step_log = attempt.context.step_log = SimpleNamespace(
        running={Call(): None}, has_progressed=False, is_unwinding=False
    )
    thread = threading.Thread(target=release.wait, args=[60])
    thread.start()

    async def leave_thread():
        CURRENT.set(attempt.context)
        CURRENT_STEP.set(bytes if is_in_step else None)
        track_abandoned_thread(thread) if is_abandoned else pool.submit(thread.join)

    interval_ms = rig.core.registration.heartbeat_ms
    with StepTrackingPool(1) as pool:
        asyncio.run(leave_thread())
        step_log.running.clear()
        rig.core.on_finished(attempt, build_failure("Fatal", "the name is taken", ""))
        holds = [take_holds(rig, 0), take_holds(rig, interval_ms)]
        release.set()
    thread.join()
    assert holds == [[[task_id(1), is_in_step]]] * 2
    assert take_holds(rig, interval_ms) == []
