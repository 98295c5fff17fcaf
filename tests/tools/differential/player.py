"""Plays programs in virtual time, and prints the events of each as a line of JSON.

This module also runs on the previous release, so it may use only that release's public API.
"""

import gc
import json
import logging
import sys
import warnings
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from typing import Any

import trio

from tests.simulation.workflows.expressions import Chain, Group, calls_in, handlers_in
from tests.tools.differential.comparison import OUTCOME, Event
from tests.tools.differential.programs import ROOT, Action, Part, Program, generate
from tq import App, Fatal, Middleware, Retry, TqError, Unique, WaitTimeout, Workflow, group, step
from tq.testing import MemoryBroker, memory_broker

SLOTS = 32  # Tasks never compete for a slot.
FOREVER_S = 400
EMBARGO_S = 20.7
SIGNAL_WAIT_S = 3
BACKOFF_S = 1.2


def play(program: Program) -> list[Event]:
    # A long lease saves the time that heartbeats would take.
    with memory_broker(lease=600, check=False) as broker:
        return _Player(program, broker).play()


class _Interrupter(Middleware):
    """Fails the root's first attempt after it has submitted its workflow."""

    has_interrupted = False

    def after(self, ctx: Any, outcome: Any) -> None:
        if ctx.type == "returns" and not self.has_interrupted:  # The root is the first such task.
            self.has_interrupted = True
            raise ConnectionError("the commit has failed")


class _Player:
    def __init__(self, program: Program, broker: MemoryBroker) -> None:
        self._program, self._broker = program, broker
        self._parts = {call.name: call for call in calls_in(program.workflow) if isinstance(call, Part)}
        self._handlers = {call.name for call in handlers_in(program.workflow)}
        self._embargo = broker.now + timedelta(seconds=EMBARGO_S)
        self._events: list[Event] = []
        self._handles: dict[str, Any] = {}
        self._running, self._withdrawn = Counter[str](), set[str]()
        self._action_count, self._is_fixed = 0, False
        self._interrupter = _Interrupter()
        self._app = App(worker_middleware=[self._interrupter] if program.interruption else [])
        self._signal = self._app.signal("message", int)
        self._tasks = self._declare_tasks()

    def play(self) -> list[Event]:
        self._broker.run(self._app, concurrency=SLOTS)
        self._handles["workflow"] = self._submit()
        for action in self._program.actions:
            self._pause(action.pause_s)
            self._action_count += 1
            try:
                self._perform(action)
            except TqError as error:
                self._record("rejected calls", action.verb, type(error).__name__)
        self._pause(None)
        for name, handle in self._handles.items():
            try:
                self._record(OUTCOME, name, f"result {handle.result(timeout=1)}")
            except TqError as error:
                remote = getattr(error, "remote", None)
                self._record(OUTCOME, name, f"error {type(error).__name__} {remote.type if remote else ''}")
        return sorted(self._events)

    def _record(self, kind: str, name: str, detail: object = "") -> None:
        self._events.append(Event(self._action_count, kind, name, str(detail)))

    # ---- The application ----

    def _declare_tasks(self) -> dict[str, Any]:
        async def work(value: Any = None, *, name: str) -> Any:
            await self._work(self._parts[name])
            self._record("effects", name, value)
            return name if value is None else [name, value]

        async def receive(value: Any = None, *, name: str) -> Any:
            result = await step(work, name="work")(value, name=name)
            with suppress(WaitTimeout):
                self._record("received signals", name, await self._signal.areceive(timeout=SIGNAL_WAIT_S))
            return result

        def plan(value: Any = None, *, name: str) -> Any:
            workflow = self._build(self._parts[name].body)
            return workflow.result() if self._parts[name].way == "awaits" else workflow

        app, once = self._app, Retry(max_attempts=1)
        return {
            "works": app.task(name="works", retry=once, runtime="trio")(work),
            "receives": app.durable_task(name="receives", retry=once, runtime="trio")(receive),
            "returns": app.task(name="returns", retry=once)(plan),
            "awaits": app.durable_task(name="awaits", retry=once)(plan),
        }

    async def _work(self, part: Part) -> None:
        name = part.name
        role = "handler" if name in self._handlers else "withdrawn part" if name in self._withdrawn else "part"
        self._record(f"{role} starts", name)
        if self._running[name] and part.key:
            self._record("overlaps of one key", name)
        if part.is_ordered and any(count and self._parts[other].is_ordered for other, count in self._running.items()):
            self._record("overlaps of the order key", name)
        if part.time_option in ("not_before", "delay") and self._broker.now < self._embargo:
            self._record(f"starts before {part.time_option}", name)
        self._running[name] += 1
        try:
            await trio.sleep(part.seconds)
        except trio.Cancelled:
            with trio.CancelScope(shield=True):
                await trio.sleep(part.stop_s)
            raise
        finally:
            self._running[name] -= 1
        if part.failures and not self._is_fixed:
            raise Fatal(f"{name} is broken")

    def _task_for(self, part: Part) -> Any:
        values = {"not_before": self._embargo, "delay": EMBARGO_S, "deadline": 7.3, "timeout": 4.2}
        options = {part.time_option: values[part.time_option]} if part.time_option else {}
        options |= {part.key: part.name} if part.key else {}
        options |= {"order_key": "all"} if part.is_ordered else {}
        if (interruption := self._program.interruption) is not None:
            if part.name == ROOT and interruption.has_next_attempt:
                options["retry"] = Retry(max_attempts=2, backoff_base=BACKOFF_S, jitter=0)
            elif interruption.changes_calls and self._interrupter.has_interrupted and not part.key:
                options["headers"] = {"audience": "changed"}
        task = self._tasks[part.way if part.body else "receives" if part.receives else "works"]
        return task.options(tags=[part.name], **options)

    def _build(self, chain: Chain) -> Workflow[Any]:
        workflow = None
        for each in chain.steps:
            if isinstance(each.work, Group):
                members = group(map(self._build, each.work.members), failed=each.work.failed)
                workflow = members if workflow is None else workflow.then(members)
            else:
                task, name = self._task_for(each.work), each.work.name
                workflow = task.task(name=name) if workflow is None else workflow.then(task, name=name)
            if each.handler:
                workflow = workflow.on_failure(self._task_for(each.handler), name=each.handler.name)
        return workflow

    # ---- The user ----

    def _submit(self) -> Any:
        if ROOT in self._parts:
            return self._task_for(self._parts[ROOT]).submit(name=ROOT)
        return self._build(self._program.workflow).submit()

    def _pause(self, seconds: float | None) -> None:
        if seconds is not None:
            self._broker.advance(seconds)
            return
        try:
            self._broker.run_until_done(FOREVER_S)
        except WaitTimeout:
            self._record("hangs", "")

    def _perform(self, action: Action) -> None:
        number, part = self._action_count, self._choose_part(action)
        match action.verb:
            case "resubmit":
                self._handles[f"resubmission {number}"] = self._submit()
            case "cancel":
                self._handle_for(action).cancel()
            case "retry":
                self._is_fixed = True
                self._handle_for(action).retry()
            case "duplicate a part" if part:
                self._handles[f"duplicate {number}"] = self._task_for(part).submit(name=part.name)
            case "cancel a part" if part:
                self._withdrawn.add(part.name)
                self._record("withdrawals", part.name)
                client = self._broker.client
                client.cancel_many([task.id for task in client.list_all(state="live", tag=part.name)])
            case "send" if part:
                self._signal.send(Unique(part.name), number)
            case "send with start" if part:
                call = self._task_for(part).task(name=part.name)
                self._handles[f"receiver {number}"] = self._signal.send_with_start(call, number)

    def _handle_for(self, action: Action) -> Any:
        original = self._handles["workflow"]
        return self._app.workflow(original.id) if action.is_by_id else original

    def _choose_part(self, action: Action) -> Part | None:
        match action.verb:
            case "cancel a part":
                parts = [part for name, part in self._parts.items() if self._running[name] or name in self._handlers]
            case "duplicate a part":
                parts = [part for part in self._parts.values() if part.key]
            case _:
                parts = [part for part in self._parts.values() if part.receives]
        return parts[action.choice % len(parts)] if parts else None


def main() -> None:
    """Play the seeds on standard input."""
    logging.disable()
    warnings.simplefilter("ignore")
    gc.freeze()  # Otherwise, every full collection examines all of the imported modules.
    for seed in map(int, sys.stdin.read().split()):
        try:
            events = play(generate(seed))
        except Exception as error:  # noqa: BLE001  # - any exception is a finding
            print(f"seed {seed} raised {error!r}", file=sys.stderr)
            events = [Event(0, "exceptions", type(error).__name__, "")]
        print(json.dumps([seed, events]), flush=True)


if __name__ == "__main__":
    main()
