"""One task that runs a random program to its end, with the worker and the other clients that it needs."""

import json
from collections.abc import Mapping
from functools import partial
from itertools import count
from random import Random
from typing import Any, Literal

from tests.unit.durable.random_programs.broker import SESSION, Broker, DirectClient
from tests.unit.durable.random_programs.checks import Checker
from tests.unit.durable.random_programs.interpreter import CHILD_QUEUE, EXECUTION, HANDLERS, TASKS, Failed, app
from tests.unit.durable.random_programs.runtimes import AsyncioRuntime, Runtime, ThreadRuntime, TrioRuntime
from tests.unit.statemachine.driver import id_of
from tq import current
from tq.attempt.requests import AppendSteps, Request, Row, WriteCallback
from tq.client import specs
from tq.errors import StaleFence
from tq.model import signal_record, step_record
from tq.model.divergence import Divergence
from tq.model.enums import CANCELLED, COMPLETE, CONTINUE, FAIL, PAUSE, WAIT, ReportOutcome
from tq.model.task_spec import JSON, Spec, parse
from tq.statemachine import commands as c
from tq.statemachine.views import queries
from tq.verdicts import Stopped
from tq.worker.context import Context
lazy from tests.unit.durable.random_programs.case import Case

TASK_ID = id_of(1)
RUNS_MAX = 200
Crashes = Mapping[int, Literal["before", "after"]]
"""When to kill the worker, by the number of the write. Batches of rows and outcomes are numbered together from 1."""
RUN_ENDS = {
    COMPLETE: "completed",
    CONTINUE: "continued",
    FAIL: "failed",
    PAUSE: "paused",
    WAIT: "suspended",
    CANCELLED: "unwound",
}


class Execution:
    """Plays the worker for one task, and is the ``Channel`` of its runs.

    The random events come from the case's seed, so two executions are equal until one crashes or gets other code.

    Attributes:
        program: The deployed program.
        writes: The number of writes so far.
        run_ends: How each run has ended: "crashed", or a value of ``RUN_ENDS``.
    """

    def __init__(self, case: Case, crashes: Crashes, deployment_rates: Mapping[str, float]) -> None:
        """``deployment_rates`` has the probability that a mutation is deployed after a run, by how that run ended."""
        self.case = case
        self.program = self._previous_program = case.program
        self.task = TASKS[case.loop, case.is_durable]
        self.checker = Checker(is_durable=case.is_durable)
        self.writes = 0
        self.run_ends: list[str] = []
        self._crashes = crashes
        self._deployment_rates = deployment_rates
        self._random = random = Random(f"execution {case.seed}")
        self._signal_values = count(1)
        self.suspend_after_ms = random.choice([0, 300, 5_000])
        self._has_backlog = random.random() < 0.25
        self.runtime: Runtime
        if case.loop == "thread":
            self.runtime = ThreadRuntime(random)
        else:
            self.runtime = TrioRuntime() if case.loop == "trio" else AsyncioRuntime()
        self._broker = Broker(self.runtime, [self.task.name, "child"], ["default", CHILD_QUEUE])
        self.now_ms = self._broker.now_ms

    # ---- The worker ------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Run the task until it finishes or stays paused. Raises ``AssertionError`` if it breaks a guarantee."""
        broker = self._broker
        broker.execute(c.Submit([specs.encode(self.task.spec(0), TASK_ID)]))
        broker.on_created, broker.on_retried = self._on_task_created, self._answer_later
        for name in sorted({name for node in self.program.walk() for name in node.signals}):
            for _ in range(self._random.randint(1, 2)):
                self._send_signal_later(name)
        EXECUTION.set(self)
        with app.use(DirectClient(broker, self.runtime, self._random)):
            while (state := broker.state_of(TASK_ID)) not in ("completed", "dead"):
                if state != "pending":
                    broker.skip_to_next_event()
                elif not await self._run_and_deploy():
                    state = "paused"
                    break
        if state == "dead":
            self.checker.on_dead(self.run_ends[-1])
        assert not self.checker.violations, self.checker.violations[0]
        self.case.count("executions by final state", state)
        self.case.count("executions by number of crashes", str(self.run_ends.count("crashed")))

    async def _run_and_deploy(self) -> bool:
        """Run the task once, then deploy or roll back a mutation if that is due. Return False if it stays paused."""
        assert len(self.run_ends) < RUNS_MAX, "the task does not finish"
        end = await self._run()
        self.run_ends.append(end)
        self.case.count("runs", end)
        assert not self.checker.violations, self.checker.violations[0]
        if end == "paused":
            if not self.checker.is_deployment_new:
                return False
            self.program = self._previous_program
            self.checker.on_rolled_back()
        elif not self.checker.is_mutated and self.case.random.random() < self._deployment_rates.get(end, 0):
            self._previous_program = self.program
            name, self.program = self.case.generator.mutate(self.program, list(self.checker.stored)[-2:])
            self.case.count("mutations", name)
            self.case.trace("deployed", name, "\n" + self.program.describe())
            self.checker.on_deployed(self._previous_program, self.program)
        return True

    async def _run(self) -> str:
        """Claim the task, run its function and report the outcome. Return how the run ended."""
        broker = self._broker
        raw_spec, attempt, crashes, fence, *_more = broker.claim("default")
        spec, (rows, cursor) = parse(raw_spec), queries.read_steps(broker.txn, TASK_ID, b"")
        context = self._latest_context = Context(
            TASK_ID,
            spec.type,
            spec.queue,
            attempt,
            crashes,
            fence,
            None,
            dict(spec.headers),
            None,
            self,
            spec.content_type,
            max_attempts=spec.retry.attempts_max,
            remembered=[broker.now_ms(), rows, cursor] if rows else None,
        )
        handler = HANDLERS.get(spec.type)
        assert handler is not None
        outcome = await self.runtime.run(handler, spec.payload, context)
        if outcome is None or context.cancelled or self._count_write() == "before":
            broker.skip(self._random.choice([0, 1_000, 30_000]))
            broker.execute(c.LeasesExpire([[TASK_ID, fence]]))
            self.case.trace(self.now_ms(), "crashed")
            return "crashed"
        kind, body = outcome
        self.case.trace(self.now_ms(), RUN_ENDS.get(kind), body)
        self._check_outcome(kind, body)
        assert broker.execute(c.Report(SESSION, [[TASK_ID, fence, kind, body]], 7)) == [ReportOutcome.APPLIED]
        return RUN_ENDS[kind]

    def _check_outcome(self, kind: int, body: Any) -> None:
        checker = self.checker
        assert kind in RUN_ENDS, f"unexpected outcome {kind}: {body}"
        if kind == FAIL:
            assert body[0][0].endswith(("Failed", "ExceptionGroup")), f"unexpected error: {body[0]}"
            checker.has_failed_attempt = True
        elif kind == PAUSE:
            divergence = Divergence(*body)
            checker.on_paused(divergence)
            self.case.count(f"pauses of {'changed' if checker.is_deployment_new else 'unchanged'} code", body[3])
        elif kind not in (WAIT, CANCELLED):
            checker.on_function_finished()
            if kind == CONTINUE:
                checker.begin_generation()

    def _count_write(self) -> str | None:
        """Count a write, and return whether the worker is killed "before" or "after" it, or None."""
        self.writes += 1
        return self._crashes.get(self.writes)

    # ---- The channel -----------------------------------------------------------------------------------

    def append_steps(self, context: Context, number: int, rows: list[Row], done: WriteCallback) -> None:
        """Store a batch of rows and reply, unless the worker is killed at this write."""
        crash = "before" if context.cancelled else self._count_write()
        if crash != "before":
            items: Any = [[TASK_ID, context.fence, index, *row] for index, row in enumerate(rows, number)]
            time_ms, statuses = self._broker.execute(c.StepsAppend(items))
            for (row, _undo, _has_progressed), status in zip(rows, statuses, strict=True):
                if status == ReportOutcome.APPLIED:
                    self._on_stored(row)
        if crash:
            if not context.cancelled:
                # The write can come from a branch that an earlier run left behind. The crash ends the latest run too.
                for killed in (context, self._latest_context):
                    killed.cancel(lost=True)
                self.runtime.kill()
            done(StaleFence("the worker was killed"))
        elif self._random.random() < 0.75:
            done((time_ms, statuses))
        else:
            self.runtime.reply_later(partial(done, (time_ms, statuses)))

    def _on_stored(self, row: bytes) -> None:
        """Check a stored row. Each received signal is replaced, so that no wait for one lasts forever."""
        record = step_record.decode(row)
        self.case.count("rows", "signal" if record.is_signal else record.kind.name.lower())
        self.case.trace(self.now_ms(), "stored", record)
        self.checker.on_stored(record)
        if record.name == "first" and record.kind is step_record.Kind.RESULT:
            self.checker.last_race_end_ms = self.now_ms()
        self.checker.has_failed_attempt |= record.kind is step_record.Kind.RETRY
        if (receipt := signal_record.find_receipt(row)) is not None:
            self._send_signal_later(receipt[0])

    def has_backlog(self) -> bool:
        return self._has_backlog

    def suspend(self, context: Context) -> None: ...
    def send(self, context: Context, request: Request, done: Any = None) -> None:
        if isinstance(request, AppendSteps):
            self.append_steps(context, *request, done)

    # ---- Steps and other clients -----------------------------------------------------------------------

    async def run_step(self, site: int, argument: int) -> list[int]:
        """Take a random time, and then fail or return ``[site, argument, a random value]``."""
        context, random = current(), self._random
        if context.cancelled:
            raise Stopped
        self.case.trace(self.now_ms(), "step", site, argument)
        self.checker.on_step_started(site, argument, context.step_id)
        seconds = random.choice([None, 0, random.uniform(0, 2) * self.case.time_scale])
        if seconds is not None:
            await self.runtime.sleep(seconds)
        if self._draw_failure():
            raise Failed
        return [site, argument, random.randrange(1_000_000)]

    def _draw_failure(self) -> bool:
        has_failed = self._random.random() < self.case.failure_rate
        self.checker.has_error |= has_failed
        return has_failed

    def _draw_delay(self) -> float:
        return self._random.choice([0, 0.5, self._random.uniform(0, 3), self._random.uniform(0, 60)])

    def _on_task_created(self, spec: Spec) -> None:
        self.case.trace(self.now_ms(), "created", spec.type, spec.payload)
        self.checker.on_task_created(spec.id, *json.loads(spec.payload)["question"])
        self._answer_later(spec)

    def _answer_later(self, spec: Spec) -> None:
        """Complete or fail a child task or promise after a random delay."""
        error, result = ["Failed", "", ""], [JSON, b"%d" % self._random.randrange(1_000_000)]
        has_failed = self._draw_failure()
        command: c.Command
        if spec.promise:
            command = c.Settle(spec.id, [FAIL, error] if has_failed else [COMPLETE, result], "person")
        else:
            _spec, _attempt, _crashes, fence, *_more = self._broker.claim(CHILD_QUEUE)
            outcome = [FAIL, [error, True, None]] if has_failed else [COMPLETE, result]
            command = c.Report(SESSION, [[spec.id, fence, *outcome]], 7)
        self._broker.schedule(self._draw_delay(), command)

    def _send_signal_later(self, name: str) -> None:
        value = next(self._signal_values)
        delay_s = self._draw_delay()
        self.checker.signal_times_ms[value] = self.now_ms() + delay_s * 1000
        self._broker.schedule(delay_s, c.Signal(id_of(value), TASK_ID, name, JSON, b"%d" % value))
