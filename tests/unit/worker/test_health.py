"""A worker that cannot work claims nothing and reports that, and nothing leaks from one task to the next."""

import contextvars
import gc
import os
import subprocess
import sys
import threading
import weakref

import pytest
import trio

from tests.unit.client.fake_broker import CLOSE, FakeBroker
from tests.unit.worker.in_process import Broker, Worker, stop, submit, until_ended
from tests.unit.worker.jobs import create_context
from tests.unit.worker.rig import CoreRig, create_grant, create_health, only_message
from tq import App
from tq.client.sync_client import Client
from tq.model.enums import COMPLETE, FAIL, UNSTARTED
from tq.protocol import messages as m
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handlers
from tq.worker.process_state.usage import UsageReporter
from tq.worker.session.claims import CLAIM_RECALL_MS


def test_waiting_claim_is_recalled_while_heartbeats_are_unavailable():
    rig = CoreRig()
    claim = rig.open()
    rig.core.on_heartbeats_unavailable()
    assert only_message(rig.advance(CLAIM_RECALL_MS), m.GiveUp).request == claim.rid
    rig.reply_with_grants(claim)
    assert rig.last_output == []
    rig.core.on_heartbeat_reply(claim.session, m.HeartbeatReply(1, [], [], False))
    rig.expect_message(m.ClaimTask)


def test_late_grant_is_released_while_heartbeats_are_unavailable():
    rig = CoreRig()
    claim = rig.open()
    rig.core.on_heartbeats_unavailable()
    assert rig.reply_with_grants(claim, create_grant(1)) == []
    (report,) = rig.last_output
    assert [kind for _id, _fence, kind, _body in report.items] == [UNSTARTED]


def test_first_claim_waits_for_a_heartbeat():
    inside, events = Broker(), []

    def intercept(request):
        if isinstance(request, m.ClaimTask):
            events.append("claim")
        elif isinstance(request, m.Heartbeat) and events.count("rejection") < 3:
            events.append("rejection")
            return CLOSE
        return None

    inside.intercept = intercept
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: None)
    with FakeBroker(inside) as broker, Client(broker.address) as client:

        def in_background():
            assert until_ended(client, submit(client, "t")).state == "completed"
            stop()

        assert Worker(broker, handlers).run(in_background) == 0
    assert events[:4] == ["rejection", "rejection", "rejection", "claim"]


def test_heartbeat_reports_a_blocked_loop():
    rig = CoreRig()
    watchdog = create_health(rig).watchdog
    usage = UsageReporter(rig.core, 4, list, lambda: False, rig.clock, lambda: watchdog.unhealthy_loop)
    assert "blocked_ms" not in usage()
    for _ in range(7):
        rig.clock.advance_ms(1_000)
        watchdog.poll()
    assert (usage()["blocked_loop"], usage()["blocked_ms"]) == ("trio", 6_000)


TENANT = contextvars.ContextVar("tenant", default=b"none")


@pytest.mark.parametrize("first", ["async", "asyncio", "thread"])
def test_prefetched_task_does_not_inherit_variables(first):
    def swap(payload, ctx):
        previous = TENANT.get()
        TENANT.set(b"leaked")
        return previous

    async def aswap(payload, ctx):
        return swap(payload, ctx)

    handlers, inside, results, finished = Handlers(), Broker(), [], threading.Event()
    for executor in ("async", "asyncio", "thread"):
        handlers.register(executor, swap if executor == "thread" else aswap, executor=executor)
    types = [first, "asyncio", first, "thread", first, "async"]
    grants = [[create_grant(number, type_) for number, type_ in enumerate(types, 1)]]

    def intercept(request):
        if isinstance(request, m.ClaimTask) and grants:
            return m.ClaimReply(request.rid, 1, grants.pop())
        if isinstance(request, m.TaskResult):
            results.extend(body[1] if kind == COMPLETE else None for _id, _fence, kind, body in request.items)
            if len(results) == len(types):
                finished.set()
            return m.ResultReply(request.rid, 1, [0] * len(request.items))
        return None

    inside.intercept = intercept
    with FakeBroker(inside) as broker, pytest.MonkeyPatch.context() as patch:
        patch.setattr("tq.worker.attempts.prefetch.HOLD_MS_MAX", 60_000)
        patch.setattr("tq.worker.attempts.tracker.HOLD_MS_MAX", 60_000)
        patch.setattr("tq.worker.base.PREFETCH_STUCK_MS", 60_000)
        Worker(broker, handlers, slots=1).run(lambda: (finished.wait(60), stop()))
    assert results == [b"none"] * len(types)


SHARED_POOL = """
import contextvars, threading
from concurrent.futures import ThreadPoolExecutor
from tq.worker.context import CURRENT
from tq.worker.process_state.threads import isolate_new_threads

setting, tenant = contextvars.ContextVar("setting"), contextvars.ContextVar("tenant")
setting.set("imported")
show = lambda: print(CURRENT.get(None), tenant.get(None), setting.get(None))
with isolate_new_threads(), ThreadPoolExecutor(1) as pool:
    CURRENT.set("task"), tenant.set("acme")
    pool.submit(show).result()
    threading.Thread(target=show, context=contextvars.copy_context()).start()
"""


def test_thread_inherits_no_variables_from_its_handler():
    environment = {**os.environ, "PYTHON_THREAD_INHERIT_CONTEXT": "1"}
    output = subprocess.check_output([sys.executable, "-c", SHARED_POOL], env=environment, text=True)
    assert output.splitlines() == ["None None imported", "task acme imported"]


@pytest.mark.parametrize("is_async", [False, True])
def test_locals_of_a_failed_task_are_freed_without_the_garbage_collector(is_async):
    app, documents = App(runtime="trio"), []

    def render():
        document = {"a large object"}
        documents.append(weakref.ref(document))
        raise ValueError

    async def arender():
        render()

    app.task(name="t")(arender if is_async else render)
    context = create_context(1)
    context.content_type = "application/json"
    call = app.handlers.get("t"), b"{}", context
    gc.disable()
    try:
        kind, _body = trio.run(ainvoke, *call, trio.Cancelled) if is_async else invoke(*call)
        assert (kind, [document() for document in documents]) == (FAIL, [None])
    finally:
        gc.enable()
