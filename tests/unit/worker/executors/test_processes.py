"""The process executor, with real child processes."""

import itertools
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import groupby
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio

from tests.unit.worker.jobs import OutcomeRecorder, create_attempt, request_stop
from tests.unit.worker.process_handlers import HANDLERS
from tq.attempt.inputs import Inputs
from tq.attempt.outcomes import CRASHED, MISMATCHED, STOPPED, STOPPED_OUTCOME
from tq.attempt.requests import AppendSteps, FetchPage, Progress, Request, Row, WriteResult
from tq.durable.replay.step_log import StepLog
from tq.errors import ResourceFailed, StaleFence, TqError
from tq.model.enums import COMPLETE, FAIL, UNSTARTED
from tq.model.step_record import Kind, decode
from tq.sim.random import SeededRandom
from tq.worker.attempts.attempt import RunningAttempt, StopReason
from tq.worker.context import Context
from tq.worker.executors.processes import ChildSettings, ProcessExecutor
from tq.worker.executors.recycling import NO_RECYCLING, RecyclingLimits

pytestmark = pytest.mark.slow

MODULE = "tests.unit.worker.process_handlers"


class Rig:
    def __init__(self, nursery: trio.Nursery, target: str, recycling: RecyclingLimits) -> None:
        self.ends = OutcomeRecorder()
        self.processes = ProcessExecutor(self.ends, nursery, ChildSettings(target), recycling, SeededRandom(7))

    def start(self, type: str, payload: bytes = b"", number: int = 1) -> RunningAttempt:
        attempt = create_attempt(HANDLERS, type, payload, number)
        self.processes.start(attempt)
        return attempt

    async def until_ended(self, count: int) -> None:
        await until(lambda: len(self.ends.outcomes) >= count)

    async def result(self, type: str, payload: bytes = b"", number: int = 1) -> bytes:
        self.start(type, payload, number)
        await self.until_ended(number)
        outcome, body = self.ends.outcome_of(number)
        assert outcome == COMPLETE, body
        result: bytes = body[1]
        return result


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.005)


@asynccontextmanager
async def a_rig(target: str = MODULE, recycling: RecyclingLimits = NO_RECYCLING) -> AsyncIterator[Rig]:
    processes: ProcessExecutor | None = None
    try:
        async with trio.open_nursery() as nursery:
            rig = Rig(nursery, target, recycling)
            processes = rig.processes
            yield rig
            nursery.cancel_scope.cancel()
    finally:
        if processes is not None:
            processes.close()  # After its trio tasks have finished, as in the worker.


async def test_child_is_reused() -> None:
    async with a_rig() as rig:
        first = await rig.result("pid", number=1)
        second = await rig.result("pid", number=2)
        assert int(first) != os.getpid()
        assert first == second
        assert rig.processes.pids == [int(first)]


class FakeChannel:
    """A channel that acknowledges checkpoints immediately."""

    def __init__(self, error: TqError | None = None) -> None:
        self.saves: list[tuple[int, bytes | None]] = []
        self.words: list[Any] = []
        self._error = error

    def send(self, context: Context, request: Request, done: Any = None) -> Any:
        if isinstance(request, AppendSteps):
            return self.append_steps(context, *request, done)
        if isinstance(request, FetchPage):
            self.fetch_page(context, request.cursor, done)
        elif isinstance(request, Progress):
            self.words.append(context.latest_progress)
        else:
            self.saves.append((context.fence, request.data))
            done(self._error)
        return None


async def test_progress_and_checkpoints_use_the_attempts_channel() -> None:
    async with a_rig() as rig:
        channel = FakeChannel()
        for number, checkpoint_data in ((1, None), (2, b"old")):
            attempt = create_attempt(HANDLERS, "keeps", b"new", number)
            attempt.context.channel, attempt.context.checkpoint_data = channel, checkpoint_data
            rig.processes.start(attempt)
            await rig.until_ended(number)
        assert [rig.ends.outcome_of(number)[1][1] for number in (1, 2)] == [b"nothing new", b"old new"]
        assert channel.saves == [(1_001, b"new"), (1_002, b"new")]
        # On a busy machine a report may be lost or superseded, but none is invented.
        assert {word[:2] for word in channel.words} <= {(1, 2), (2, 2)}


async def test_frames_of_a_finished_attempt_are_not_attributed_to_the_next() -> None:
    async with a_rig() as rig:
        channel = FakeChannel()
        for number, type_ in ((1, "keeps"), (2, "talks-of-the-last")):
            attempt = create_attempt(HANDLERS, type_, b"new", number)
            attempt.context.channel = channel
            rig.processes.start(attempt)
            await rig.until_ended(number)
        assert rig.ends.outcome_of(2)[1][1] == b"StaleFence"
        assert channel.saves == [(1_001, b"new")]
        assert 99 not in [word[0] for word in channel.words]


async def test_steps_are_stored_and_replayed() -> None:
    rows: list[list[Any]] = []

    class Remembering(FakeChannel):
        def now_ms(self) -> int:
            return 0

        def append_steps(
            self, context: Context, number: int, new: list[Row], done: Callable[[WriteResult], None]
        ) -> None:
            assert number == len(rows)
            rows.extend([7, row] for row, _undo, _is_further in new)
            done((7, [0] * len(new)))

    async with a_rig() as rig:
        for number in (1, 2, 3):
            attempt = create_attempt(HANDLERS, "pays", b"500", number)
            attempt.context.id_bytes = bytes(16)
            attempt.context.channel = Remembering()
            if rows:
                attempt.context.step_log = StepLog(attempt.context, [7, rows, None])
            rig.processes.start(attempt)
            await rig.until_ended(number)
        first, second, third = (rig.ends.outcome_of(number)[1][1] for number in (1, 2, 3))
        assert first.startswith(b"500 by ")
        assert first == second == third
        assert [decode(row).name for _time, row in rows if decode(row).kind is Kind.RESULT] == ["pay"]


@pytest.mark.parametrize(
    ("joins", "dies"), [((True,), False), ((False,), False), ((True, False, False), False), ((True,), True)]
)
async def test_each_step_record_is_stored_once_whether_or_not_it_joins_a_request(joins, dies) -> None:
    stored = []
    decisions = itertools.cycle(joins)

    class Joining(FakeChannel):
        def append_steps(self, context, number, rows, done):
            assert number == len(stored)
            stored.extend(rows)

            def reply():
                done((7, [0] * (len(stored) - number)))

            def add(row):
                if is_joined := next(decisions):
                    stored.append(row)
                reply()
                return is_joined

            last = decode(rows[-1][0])
            if last.kind is Kind.RESULT and sum(decode(row[0]).kind is Kind.RESULT for row in stored) < 6:
                return add  # The reply waits for the next step's start record.
            reply()
            return None

    async with a_rig() as rig:
        attempt = create_attempt(HANDLERS, "dies-after-paying" if dies else "pays-in-parts", b"6")
        attempt.context.channel = Joining()
        rig.processes.start(attempt)
        await rig.until_ended(1)
        kind, body = rig.ends.outcome_of(1)
        assert kind == CRASHED if dies else body[1] == b"15"
    assert [decode(row[0]).kind is Kind.RESULT for row in stored][-12:] == [False, True] * 6


async def test_rejected_checkpoint_fails_the_attempt() -> None:
    async with a_rig() as rig:
        attempt = create_attempt(HANDLERS, "keeps", b"new")
        attempt.context.channel = FakeChannel(StaleFence("gone"))
        rig.processes.start(attempt)
        await rig.until_ended(1)
        outcome, body = rig.ends.outcome_of(1)
        assert (outcome, body[0][:2]) == (FAIL, ["tq.errors.StaleFence", "gone"])


async def test_remaining_dependency_results_are_fetched() -> None:
    large = b"x" * 3_000_000  # More than the pipe accepts in one write.

    class More(FakeChannel):
        def fetch_page(self, context: Context, cursor: bytes, done: Any) -> None:
            page = int.from_bytes(cursor, "big")
            row = [0, bytes(16), "completed", "text/plain", large + b"%d" % page, None]
            done(
                ([row], None if page == 3 else (page + 1).to_bytes(1, "big"))
                if context.fence == 1_001
                else StaleFence("gone")
            )

    async with a_rig() as rig:
        for number in (1, 2):
            attempt = create_attempt(HANDLERS, "takes", number=number)
            attempt.context.channel = More(None)
            attempt.context.inputs = Inputs([[""], [[0, bytes(16), "completed", "text/plain", b"0", None]], b"\1"])
            rig.processes.start(attempt)
        await rig.until_ended(2)
        assert rig.ends.outcome_of(1)[1][1] == b"x" * 19 + b"3"
        assert rig.ends.outcome_of(2)[1][0][:2] == ["tq.errors.StaleFence", "gone"]


async def test_concurrent_attempts_use_separate_children() -> None:
    async with a_rig() as rig:
        for number in (1, 2):
            rig.start("pid", number=number)
        await rig.until_ended(2)
        assert len({rig.ends.outcome_of(number)[1][1] for number in (1, 2)}) == 2


async def test_context_reaches_the_child() -> None:
    async with a_rig() as rig:
        outcome = await rig.result("context")
        assert outcome == b"('00000000-0000-0000-0000-000000000001', 'context', 'default', 2, 1, 1001, None, {})"


async def test_large_payload_reaches_the_child() -> None:
    async with a_rig() as rig:
        rig.start("fail", b"x" * 10_000_000)
        await rig.until_ended(1)
        outcome, (error, _permanent, _after) = rig.ends.outcome_of(1)
        assert (outcome, error[:2]) == (FAIL, ["ValueError", "no luck"])
        assert "process_handlers.py" in error[2]


@pytest.mark.parametrize(
    ("type_", "payload", "cause"),
    [("exit", b"3", "exit code 3"), ("segfault", b"", "SIGSEGV"), ("exit", b"0", "exit code 0")],
)
async def test_child_exit_crashes_only_its_attempt(type_: str, payload: bytes, cause: str, tmp_path: Path) -> None:
    async with a_rig() as rig:
        other = rig.start("spin", str(tmp_path / "other").encode(), number=2)
        await until((tmp_path / "other").exists)
        rig.start(type_, payload)
        await rig.until_ended(1)
        assert rig.ends.outcomes[0][0] == 1
        outcome, error = rig.ends.outcome_of(1)
        assert outcome == CRASHED
        assert cause in error[1]
        assert len(rig.processes.pids) == 1
        assert not other.context.cancelled


async def test_killed_child_is_a_crash() -> None:
    async with a_rig() as rig:
        pid = int(await rig.result("pid"))
        await trio.sleep(0)
        rig.start("stubborn", b"/dev/null", number=2)
        await until(lambda: rig.processes.pids == [pid])
        os.kill(pid, signal.SIGKILL)
        await rig.until_ended(2)
        assert rig.ends.outcome_of(2)[0] == CRASHED


async def test_child_can_exit_with_an_outcome() -> None:
    async with a_rig() as rig:
        rig.start("abandon")
        await rig.until_ended(1)
        assert rig.ends.outcome_of(1) == (FAIL, [["Slow", "too slow", ""], True, None])
        assert int(await rig.result("pid", number=2)) > 0


async def test_idle_child_death_costs_no_attempt() -> None:
    async with a_rig() as rig:
        pid = int(await rig.result("pid"))
        os.kill(pid, signal.SIGKILL)
        (child,) = rig.processes._children
        await until(lambda: child.process.poll() is not None)
        assert int(await rig.result("pid", number=2)) != pid


async def test_interrupted_child_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "spin"
    async with a_rig() as rig:
        pid = int(await rig.result("pid"))
        attempt = rig.start("spin", str(path).encode(), number=2)
        await until(path.exists)
        request_stop(attempt, StopReason.LOST)
        rig.processes.stop(attempt)
        await rig.until_ended(2)
        assert rig.ends.outcome_of(2) == STOPPED_OUTCOME
        assert path.read_text() == "stopped cancelled=True lost=True"
        assert int(await rig.result("pid", number=3)) != pid


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize("ending", ["stop", "kill", "crash", "close"])
async def test_subprocesses_end_with_an_interrupted_child_unless_detached(ending: str, tmp_path: Path) -> None:
    path = tmp_path / "pids"
    async with a_rig() as rig:
        attempt = rig.start("spawns", str(path).encode())
        await until(path.exists)
        detached, *attached = map(int, path.read_text().split())
        assert all(map(is_running, attached))
        if ending == "crash":
            os.kill(rig.processes.pids[0], signal.SIGKILL)
        elif ending != "close":
            request_stop(attempt)
            getattr(rig.processes, ending)(attempt)
        if ending != "close":
            await until(lambda: not any(map(is_running, attached)))
    await until(lambda: not any(map(is_running, attached)))
    assert is_running(detached)
    os.kill(detached, signal.SIGKILL)


async def test_child_is_replaced_after_a_step_timeout() -> None:
    class Storing(FakeChannel):
        def append_steps(self, context, number, rows, done):
            done((7, [0] * len(rows)))

    async with a_rig() as rig:
        attempt = create_attempt(HANDLERS, "step-times-out")
        attempt.context.channel = Storing()
        rig.processes.start(attempt)
        await rig.until_ended(1)
        outcome, (_content_type, pid) = rig.ends.outcome_of(1)
        assert outcome == COMPLETE
        assert pid != await rig.result("pid", number=2)


async def test_stopped_handler_reports_its_child_tasks(tmp_path: Path) -> None:
    path = tmp_path / "spin"
    async with a_rig() as rig:
        attempt = rig.start("awaits", str(path).encode())
        await until(path.exists)
        request_stop(attempt)
        rig.processes.stop(attempt)
        await rig.until_ended(1)
        assert rig.ends.outcome_of(1) == (STOPPED, [[[bytes(16), True]], None, False])


async def test_unresponsive_handler_is_killed(tmp_path: Path) -> None:
    path = tmp_path / "stubborn"
    async with a_rig() as rig:
        attempt = rig.start("stubborn", str(path).encode())
        await until(path.exists)
        request_stop(attempt)
        rig.processes.stop(attempt)
        rig.processes.kill(attempt)
        await rig.until_ended(1)
        assert rig.ends.outcome_of(1) == STOPPED_OUTCOME
        assert rig.processes.pids == []


async def test_attempt_stopped_during_import_keeps_the_child() -> None:
    async with a_rig() as rig:
        attempt = rig.start("stubborn", b"/dev/null")
        request_stop(attempt)
        rig.processes.stop(attempt)
        await rig.until_ended(1)
        assert rig.ends.outcome_of(1) == STOPPED_OUTCOME
        (pid,) = rig.processes.pids
        assert int(await rig.result("pid", number=2)) == pid, "what it has imported so far is not lost"


async def test_attempt_with_a_timeout_shorter_than_the_import_is_released() -> None:
    async with a_rig() as rig:
        for number in (1, 2):
            attempt = create_attempt(HANDLERS, "pid", number=number)
            attempt.timeout_ms = 4
            rig.processes.start(attempt)
            await rig.until_ended(number)
            assert rig.ends.outcome_of(number) == (UNSTARTED, None), "no attempt is counted"
        (pid,) = rig.processes.pids
        assert int(await rig.result("pid", number=3)) == pid


async def test_child_with_a_hung_import_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.worker.executors.processes.IMPORT_TIMEOUT_S", 0)
    async with a_rig() as rig:
        attempt = rig.start("pid")
        (pid,) = rig.processes.pids
        request_stop(attempt)
        rig.processes.stop(attempt)
        await rig.until_ended(1)
        assert int(await rig.result("pid", number=2)) != pid


async def test_handler_that_closes_all_descriptors_still_reports() -> None:
    async with a_rig() as rig:
        assert await rig.result("close", b"0.1") == b"closed"
        attempt = rig.start("close", b"600", 2)
        await until(lambda: len(rig.processes.pids) == 1)
        request_stop(attempt)
        rig.processes.stop(attempt)
        rig.processes.kill(attempt)
        await rig.until_ended(2)
        assert rig.ends.outcome_of(2) == STOPPED_OUTCOME


@pytest.mark.parametrize("mode", [b"returns", b"raises", b"exits", b"keeps", b"in a pool"])
async def test_forked_process_reports_nothing(mode: bytes) -> None:
    async with a_rig() as rig:
        assert await rig.result("fork", mode) == mode
        assert [await rig.result("fork", b"%d" % number, number) for number in (2, 3)] == [b"2", b"3"]
        assert len(rig.processes.pids) == 1


async def test_forked_process_does_not_write_to_spare_memory() -> None:
    async with a_rig() as rig:
        rig.start("fork", b"is stopped")
        await rig.until_ended(1)
        assert rig.ends.outcome_of(1)[0] == CRASHED


@pytest.mark.parametrize("payload", [b"threads", b"descriptors"])
async def test_child_with_too_many_leaks_is_replaced(payload: bytes) -> None:
    if payload == b"descriptors" and os.sysconf("SC_OPEN_MAX") > 1 << 16:
        pytest.skip("too many to open them all")
    async with a_rig() as rig:
        first = await rig.result("leave", b"little", 1)
        assert await rig.result("leave", payload, 2) == first
        assert await rig.result("pid", b"", 3) != first


async def test_process_state_is_restored_between_tasks() -> None:
    async with a_rig() as rig:
        before = await rig.result("surroundings", b"0", 1)
        assert await rig.result("spoil", b"", 2) == b""
        assert await rig.result("surroundings", b"0.4", 3) == before
        assert len(rig.processes.pids) == 1


async def test_child_ignores_terminal_signals() -> None:
    async with a_rig() as rig:
        assert await rig.result("signals") == b"lives"


async def test_import_error_in_the_child_postpones_the_task() -> None:
    async with a_rig("tests.unit.worker.broken_handlers") as rig:
        rig.start("pid")
        await rig.until_ended(1)
        outcome, (error, _permanent, _after) = rig.ends.outcome_of(1)
        assert outcome == MISMATCHED
        assert "only the first process may import this" in error[1]
        await until(lambda: not rig.processes.pids)


async def test_exit_during_the_import_postpones_the_task() -> None:
    async with a_rig() as rig:
        rig.start("pid")
        os.kill(rig.processes.pids[0], signal.SIGKILL)
        await rig.until_ended(1)
        outcome, (error, _permanent, _after) = rig.ends.outcome_of(1)
        assert outcome == MISMATCHED
        assert "SIGKILL" in error[1]


async def test_missing_handler_in_the_child_is_reported() -> None:
    async with a_rig("tq.samples") as rig:
        rig.start("pid")
        await rig.until_ended(1)
        assert "no handler for 'pid'" in rig.ends.outcome_of(1)[1][0][1]
        assert rig.ends.outcome_of(1)[0] == MISMATCHED
        await until(lambda: not rig.processes.pids)


async def test_close_stops_idle_and_busy_children() -> None:
    async with a_rig() as rig:
        await rig.result("pid")
        rig.start("stubborn", b"/dev/null", number=2)
        rig.start("stubborn", b"/dev/null", number=3)
        children = list(rig.processes._children)
    assert [child.process.returncode is None for child in children] == [False, False]
    assert rig.processes.pids == []


@pytest.mark.parametrize(
    ("recycling", "tasks_per_child"),
    [(RecyclingLimits(tasks_max=2), [2, 2, 1]), (RecyclingLimits(memory_bytes_max=1), [1] * 5)],
)
async def test_child_is_recycled_between_attempts(recycling: RecyclingLimits, tasks_per_child: list[int]) -> None:
    async with a_rig(recycling=recycling) as rig:
        pids = [await rig.result("pid", number=number) for number in range(1, 6)]
        assert [len(list(group)) for _pid, group in groupby(pids)] == tasks_per_child
        assert len(set(pids)) == len(tasks_per_child)
        ended = {int(pid) for pid in pids[:-1]} - {int(pids[-1])}
        await until(lambda: not ended & set(rig.processes.pids))
        assert not any(Path(f"/proc/{pid}").exists() for pid in ended), "nobody waited for it"


async def test_prestart_starts_a_child() -> None:
    async with a_rig() as rig:
        assert await rig.processes.prestart() is None
        (pid,) = rig.processes.pids
        assert int(await rig.result("pid")) == pid


async def test_prestart_reports_a_startup_error() -> None:
    async with a_rig("tests.unit.worker.broken_handlers") as rig:
        failure = await rig.processes.prestart()
        assert isinstance(failure, ResourceFailed)
        assert "only the first process may import this" in failure.message
        assert rig.processes.pids == []


@pytest.mark.parametrize(("executable", "expected"), [("/dev/null", FAIL), ("/nowhere/python", MISMATCHED)])
async def test_spawn_failure_is_retryable(executable: str, expected: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.executable", executable)
    async with a_rig() as rig:
        rig.start("pid")
        await rig.until_ended(1)
        outcome, (error, permanent, _after) = rig.ends.outcome_of(1)
        assert (outcome, permanent) == (expected, False)
        assert error[0] == "OSError"
        assert "child process" in error[1]
