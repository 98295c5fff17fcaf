"""A task with one combination of ordinary options, and the record of its handler's runs."""

import asyncio
from contextlib import suppress
from math import inf
from typing import Any

import attrs

from tq import App, Debounce, Finished, Retry, step
from tq.testing import Cluster

FIRST = "a"
"""The call whose first run is in progress when the event occurs."""
FIRST_RUN_S = 10
BLOCKED_RUN_S = 45


@attrs.frozen
class Options:
    """A task's options. Each call gets its own value for the ``keys``, and all calls share the ``shared_keys``."""

    kind: str = "task"
    attempts: int = 3
    timeout: int | None = None
    delay: int = 0
    expires_in: int | None = None
    queue_expires_in: int | None = None
    deadline: int | None = None
    keys: tuple[str, ...] = ()
    shared_keys: tuple[str, ...] = ()
    concurrency: int | None = None
    rate: str | None = None
    has_hook: bool = False

    def uses(self, key: str) -> bool:
        return key in self.keys + self.shared_keys


OPTIONS: list[dict[str, Any]] = [
    {},
    {"attempts": 1},
    {"timeout": 20},
    {"timeout": 30, "attempts": 1},
    {"delay": 2},
    {"expires_in": 400},
    {"queue_expires_in": 400},
    {"deadline": 400},
    *({"keys": (key,)} for key in ("unique", "debounce", "idempotency_key", "order_key", "concurrency_key")),
    {"concurrency": 2},
    {"rate": "1/s"},
    {"has_hook": True},
    *({"kind": kind, **more} for kind in ("batch", "durable") for more in ({}, {"timeout": 20, "attempts": 1})),
]


class PermanentError(Exception):
    """The error in every task's ``give_up_on``."""


@attrs.define
class Run:
    """One call of the handler. Times are in seconds since the case began."""

    calls: list[str]
    start: float
    end: float = inf
    outcome: str = "running"

    def finish(self, outcome: str, now: float) -> None:
        if self.outcome == "running":
            self.outcome, self.end = outcome, now


class Case:
    """A task with its own queue, keys and limits, so that many cases can share a cluster.

    Attributes:
        error: The error that every run raises.
        first_error: The error that only the first run raises.
        is_blocked: Whether the first run ignores interruptions, like a call into C.
    """

    def __init__(self, app: App, cluster: Cluster, name: str, options: Options) -> None:
        self.cluster, self.name, self.options = cluster, name, options
        self.error: type[Exception] | None = None
        self.first_error: type[Exception] | None = None
        self.first_run_s = FIRST_RUN_S
        self.is_blocked = False
        self.runs: list[Run] = []
        self.handles: dict[str, Any] = {}
        self.hook_calls: set[tuple[str, str]] = set()
        self._began = cluster.now
        self._task = self._declare(app)
        if options.has_hook:
            self._declare_hook(app)
        if options.queue_expires_in:
            cluster.client.set_queue(name, expires_in=options.queue_expires_in)

    def _declare(self, app: App) -> Any:
        options = attrs.asdict(self.options)
        declared = {name: options[name] for name in ("timeout", "expires_in", "deadline") if options[name]}
        declared |= {
            "name": self.name,
            "queue": self.name,
            "give_up_on": PermanentError,
            "retry": Retry(max_attempts=self.options.attempts),
            "limits": [
                app.limit(f"{self.name}-{kind}", **{kind: options[kind]})
                for kind in ("concurrency", "rate")
                if options[kind]
            ],
        }

        async def run_one(call: str) -> None:
            await self._run([call])

        async def run_batch(calls: list[str]) -> None:
            await self._run(calls)

        async def run_step(call: str) -> None:
            await step(run_one, key=call)(call)

        if self.options.kind == "batch":
            return app.batch_task(size=4, wait=1, **declared)(run_batch)
        if self.options.kind == "durable":
            return app.durable_task(**declared)(run_step)
        return app.task(**declared)(run_one)

    def _declare_hook(self, app: App) -> None:
        @app.on_finished(self._task, name=f"{self.name}-hook", queue="hooks")
        async def record(task: Finished[None]) -> None:
            self.hook_calls.add((task.id, task.state))

    async def _run(self, calls: list[str]) -> None:
        is_first = FIRST in calls and not self.runs_of(FIRST)
        self.runs.append(run := Run(calls, self.now))
        try:
            if is_first and self.is_blocked:
                while self.now < run.start + BLOCKED_RUN_S:
                    with suppress(asyncio.CancelledError):
                        await asyncio.sleep(5)
            else:
                await asyncio.sleep(self.first_run_s if is_first else 1)
            if error := self.error or (self.first_error if is_first else None):
                run.finish("failed", self.now)
                raise error
            run.finish("done", self.now)
        finally:
            run.finish("stopped", self.now)

    @property
    def now(self) -> float:
        return (self.cluster.now - self._began).total_seconds()

    def bind(self, call: str, **overrides: Any) -> Any:
        """Return the task with the options for this call."""
        fields: dict[str, Any] = dict.fromkeys(self.options.keys, f"{self.name}-{call}")
        fields |= dict.fromkeys(self.options.shared_keys, self.name)
        if "debounce" in fields:
            fields["unique"] = Debounce(fields.pop("debounce"), seconds=2)
        if self.options.delay:
            fields["delay"] = self.options.delay
        return self._task.options(**fields | overrides)

    def submit(self, call: str, **overrides: Any) -> Any:
        handle = self.handles[call] = self.bind(call, **overrides).submit(call)
        return handle

    def state(self, call: str) -> str:
        return self.handles[call].status().state

    def runs_of(self, call: str, outcome: str | None = None) -> list[Run]:
        return [run for run in self.runs if call in run.calls and outcome in (None, run.outcome)]
