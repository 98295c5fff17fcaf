"""The thread, process, trio and asyncio executors must run, stop and report handlers identically.

The handlers are in ``executor_handlers.py``.
"""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import trio
from anyio.from_thread import start_blocking_portal

from tests.integration.conformance.executor_handlers import EXECUTORS, table
from tests.unit.worker.jobs import OutcomeRecorder, request_stop
from tq.attempt.interrupt import can_interrupt
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.model.enums import COMPLETE, FAIL, SNOOZE
from tq.sim.random import SeededRandom
from tq.worker.attempts.attempt import Executor, RunningAttempt, StopReason, no_successor
from tq.worker.context import Context
from tq.worker.embedded.host_loop import HostLoopExecutor
from tq.worker.embedded.host_process import adapt_host_process
from tq.worker.executors.asyncio_loop import AsyncioExecutor
from tq.worker.executors.coroutines import TrioExecutor
from tq.worker.executors.processes import ChildSettings, ProcessExecutor
from tq.worker.executors.recycling import NO_RECYCLING
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.handlers import Handlers
from tq.worker.middleware import prepare_handlers
from tq.worker.resources import create_resources

TARGET = "tests.integration.conformance.executor_handlers:PROCESS"


class Rig:
    def __init__(self, executor: Executor, handlers: Handlers, recorder: OutcomeRecorder) -> None:
        self.executor = executor
        self.handlers = handlers
        self.recorder = recorder

    def start(self, type: str, payload: bytes = b"", number: int = 1) -> RunningAttempt:
        handler = self.handlers.get(type)
        assert handler is not None
        context = Context(number.to_bytes(16, "big"), type, "default", 2, 1, 1_000 + number, 5.5, {"a": "b"})
        attempt = RunningAttempt(context.id_bytes, context.fence, payload, handler, context)
        self.executor.start(attempt)
        return attempt

    async def wait_for_outcome(self, number: int = 1) -> Any:
        await until(lambda: number in [n for n, _outcome in self.recorder.outcomes])
        return self.recorder.outcome_of(number)

    async def run(self, type: str, payload: bytes = b"", number: int = 1) -> Any:
        self.start(type, payload, number)
        return await self.wait_for_outcome(number)


async def until(condition: Any) -> None:
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.002)


@pytest.fixture(params=[*EXECUTORS, *(f"embedded-{name}" for name in ("thread", "async", "asyncio"))])
async def rig(request: pytest.FixtureRequest, nursery: trio.Nursery) -> AsyncIterator[Rig]:
    is_embedded, _, name = request.param.rpartition("-")
    token, recorder = trio.lowlevel.current_trio_token(), OutcomeRecorder()
    handlers = table(name)
    with ExitStack() as stack:
        if is_embedded:
            stack.enter_context(adapt_host_process())
        if name != "process":
            values = create_resources(["db"], handlers.resources, stack)
            handlers = prepare_handlers(handlers, handlers.worker_middleware, values, child=False)
        executor: Any
        match name:
            case "thread":
                executor = ThreadExecutor(recorder, token.run_sync_soon)
            case "process":
                executor = ProcessExecutor(recorder, nursery, ChildSettings(TARGET), NO_RECYCLING, SeededRandom(7))
            case "async":
                executor = TrioExecutor(recorder, nursery)
            case "asyncio" if is_embedded:
                portal = stack.enter_context(start_blocking_portal())
                host = portal.call(asyncio.get_running_loop), portal.call(threading.get_ident), lambda: None
                executor = HostLoopExecutor(recorder, token.run_sync_soon, lambda error: None, no_successor, *host)
                executor.open({})
            case "asyncio":
                executor = AsyncioExecutor(recorder, token.run_sync_soon, lambda error: None)
                executor.open({})
        yield Rig(executor, handlers, recorder)
        nursery.cancel_scope.cancel()
        executor.close()


async def test_return_value_becomes_result(rig: Rig) -> None:
    assert await rig.run("echo", b"in", 1) == (COMPLETE, ["text/plain", b"in"])
    assert await rig.run("nothing", b"in", 2) == (COMPLETE, ["text/plain", b""])
    outcome, (error, permanent, _after) = await rig.run("number", b"", 3)
    assert (outcome, error[0], permanent) == (FAIL, "TypeError", True)


async def test_exception_becomes_error_with_traceback(rig: Rig) -> None:
    outcome, (error, permanent, after_ms) = await rig.run("fails", number=1)
    assert (outcome, error[:2], permanent, after_ms) == (FAIL, ["LookupError", "no luck"], False, None)
    assert "in fails" in error[2]
    outcome, (error, permanent, _after) = await rig.run("exits", number=2)
    assert (outcome, error[0], permanent) == (FAIL, "SystemExit", False)
    assert await rig.run("echo", b"on", 3) == (COMPLETE, ["text/plain", b"on"])


async def test_verdicts_and_permanent_errors(rig: Rig) -> None:
    assert (await rig.run("verdict", b"fatal", 1))[1][1:] == [True, None, None, ["its handler raised Fatal", False]]
    assert (await rig.run("verdict", b"after", 2))[1][1:] == [False, 2_000]
    assert await rig.run("verdict", b"snooze", 3) == (SNOOZE, 3_000)
    assert (await rig.run("gives_up", b"", 4))[1][1] is True


async def test_current_returns_complete_context(rig: Rig) -> None:
    expected = "('00000000-0000-0000-0000-000000000001', 'context', 'default', 2, 1, 1001, 5.5, {'a': 'b'}, False)"
    assert (await rig.run("context"))[1][1].decode() == expected


async def test_context_variables_do_not_leak_between_attempts(rig: Rig) -> None:
    assert [(await rig.run("variable", b"", number))[1][1] for number in (1, 2, 3)] == [b"none"] * 3


async def test_resources_and_middleware_are_applied(rig: Rig) -> None:
    assert await rig.run("given") == (COMPLETE, ["text/plain", b"made layer"])


@pytest.mark.parametrize("why", [StopReason.CANCEL, StopReason.LOST])
async def test_stop_runs_cleanup_and_affects_only_its_attempt(rig: Rig, why: StopReason, tmp_path: Path) -> None:
    paths = [tmp_path / "1", tmp_path / "2"]
    attempts = [rig.start("hold", str(path).encode(), number) for number, path in enumerate(paths, 1)]
    await until(lambda: all(path.exists() for path in paths))
    request_stop(attempts[0], why)
    rig.executor.stop(attempts[0])
    assert await rig.wait_for_outcome(1) == STOPPED_OUTCOME
    assert paths[0].read_text() == f"cancelled=True lost={why is StopReason.LOST}"
    assert not attempts[1].context.cancelled
    assert await rig.run("echo", b"on", 3) == (COMPLETE, ["text/plain", b"on"])
    rig.executor.stop(attempts[0])  # A late stop must not affect another attempt.
    request_stop(attempts[1])
    rig.executor.stop(attempts[1])
    assert await rig.wait_for_outcome(2) == STOPPED_OUTCOME


async def test_handler_that_returns_despite_stop_completes(rig: Rig, tmp_path: Path) -> None:
    if isinstance(rig.executor, (ThreadExecutor, ProcessExecutor)) and can_interrupt():
        pytest.skip("these executors can raise Stopped at any point; their unit tests cover this")
    attempt = rig.start("outruns", str(tmp_path / "begun").encode())
    await until((tmp_path / "begun").exists)
    request_stop(attempt)
    rig.executor.stop(attempt)
    assert (await rig.wait_for_outcome())[1][1] == b"done"


async def test_attempt_stopped_before_start_reports_stopped(rig: Rig, tmp_path: Path) -> None:
    attempt = rig.start("hold", str(tmp_path / "never").encode())
    request_stop(attempt)
    rig.executor.stop(attempt)
    assert await rig.wait_for_outcome() == STOPPED_OUTCOME


async def test_concurrent_attempts_each_report_once(rig: Rig) -> None:
    count = 4 if isinstance(rig.executor, ProcessExecutor) else 200
    for number in range(1, count + 1):
        rig.start("echo", b"%d" % number, number)
    await until(lambda: len(rig.recorder.outcomes) >= count)
    assert sorted(int(reported[1][1]) for _number, reported in rig.recorder.outcomes) == list(range(1, count + 1))
