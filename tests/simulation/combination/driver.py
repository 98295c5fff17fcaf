"""Runs a program to its end, and plays everyone outside it: the caller, the approver, the relay and the operator."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from decimal import Decimal
from itertools import chain, repeat
from pathlib import Path
from uuid import UUID

from tests.simulation.combination.library import MAY_STAY
from tests.simulation.combination.program import MAIN, NeedsOperator, build_program
from tests.simulation.combination.setup import Release, Setup
from tests.simulation.combination.triggers import Triggers
from tq import CronSpec, DivergenceInfo, InvalidRequest, InvalidState, TaskInfo
from tq.contrib.outbox import Relay, create_tables
from tq.contrib.outbox.admin import read_status
from tq.contrib.outbox.tables import open_database

POLL_S = (0.75, 2, 6, 20)  # The interval grows while nothing happens.
EVENTS_MAX = 200
COMPENSATION_DELAY_S = 30
NO_FAULTS = Triggers()
ANSWER = Decimal("7.25")


class Stuck(Exception):
    """The program cannot reach its end."""


class Driver:
    """One run of a program. An *event* is a change in the state of the program's tasks."""

    def __init__(self, stage, setup: Setup, directory: Path, triggers: Triggers, cleanup: ExitStack) -> None:
        self.stage = stage
        self.client = stage.client
        self._setup = setup
        self._directory = directory
        self._triggers = triggers
        self._cleanup = cleanup
        self._later_releases = list(setup.releases[1:])
        self.deploy(setup.releases[0])
        self.journal = self._caller.journal
        self.journal.clear()
        if setup.has_outbox:
            self._caller.database.unlink(missing_ok=True)
            create_tables(self._database_url)

    def run(self, operations: list[str]) -> None:
        """Run the program, and write its outcome to the journal. Raises ``Stuck``."""
        self.handle = (
            self._schedule(operations) if "scheduled-run" in operations else self._caller.main.submit(operations)
        )
        self.stage.injector.task_id = UUID(self.handle.id).bytes
        for live, is_event in self._poll():
            if main := self._find_main(live):
                if is_event and self._interrupt():
                    continue
                self._serve(main, live)
            elif self._has_planned_failure() and self.journal.is_first_time("manual retry"):
                self.retry()
            elif self._is_settled(live):
                break
            else:
                self._answer_promises(
                    [task for task in live if task.group]
                )  # Only a group's promises outlive the task.
        self._record_outcome()

    def deploy(self, release: Release) -> None:
        self.stage.deploy(build_program(self._setup, release, self._directory, self._triggers), self._cleanup)
        # The caller has its own copy of the code, with an unrestricted client and codecs that never fail.
        self._caller = build_program(self._setup, release, self._directory, NO_FAULTS)
        for app in self._caller.apps:
            self._cleanup.enter_context(app.use(self.client))

    def serve(self) -> None:
        """Supply whatever the task is waiting for now."""
        live = self.client.list(state="live").tasks
        if main := self._find_main(live):
            self._serve(main, live)

    def wait_for_suspension(self) -> None:
        """Serve the task until it has left its worker, whose heartbeats would otherwise have to be simulated."""
        for live, _is_event in self._poll():
            main = self._find_main(live)
            if main is None or main.state != "running":
                return
            self._serve(main, live)

    def retry(self) -> None:
        try:
            self.handle.retry()
        except InvalidState as error:
            self.journal.write("retry rejected", f"InvalidState: {error.message}")

    def _schedule(self, operations: list[str]):
        """Create a schedule with a single run, and return the handle of that run."""
        task = self._caller.main.spec(operations)
        for lead_s in (1, 4, 16, 64):
            start = self.stage.now + timedelta(seconds=lead_s)
            with suppress(InvalidRequest):  # On a busy machine, the time can pass before a real broker has the request.
                self.client.set_cron_spec(
                    CronSpec(MAIN, "@every 1h", task, start=start, end=start + timedelta(minutes=1))
                )
                break
        while not (last := self.client.get_cron(MAIN)).runs:
            if (self.stage.now - start).total_seconds() > self.stage.hang_s:
                raise Stuck("hang: the schedule never ran")
            self.stage.advance(POLL_S[0])
        self.client.remove_cron(MAIN)
        return self._caller.main.handle(last.last_id)

    def _poll(self) -> Iterator[tuple[list[TaskInfo], bool]]:
        """Let time pass, and repeatedly yield the unfinished tasks and whether they have changed."""
        previous = None
        for _ in range(EVENTS_MAX):
            started = self.stage.now
            for interval_s in chain(POLL_S, repeat(POLL_S[-1])):
                self.stage.replace_crashed_workers()
                self.stage.advance(interval_s)
                if self._setup.has_outbox:
                    Relay(self._database_url, self.client).send()
                live = self.client.list(state="live").tasks
                states = {(task.id, task.state, task.fence) for task in live}
                if states == previous and (self.stage.now - started).total_seconds() > self.stage.hang_s:
                    raise Stuck(f"hang: {', '.join(sorted({f'{task.type} is {task.state}' for task in live}))}")
                polled = self.stage.now
                yield live, states != previous
                started += self.stage.now - polled  # An interruption is not part of a hang.
                if states != previous:
                    previous = states
                    break
        raise Stuck(f"livelock: still unfinished after {EVENTS_MAX} events")

    def _find_main(self, live: list[TaskInfo]) -> TaskInfo | None:
        return next((task for task in live if task.id == self.handle.id), None)

    def _interrupt(self) -> bool:
        """Perform the first interruption that is due at this event, and return whether there was one."""
        due = [action for action in self._setup.interruptions if self._triggers.is_due(action.__name__)]
        for action in due[:1]:
            action(self)
        return bool(due)

    def _serve(self, main: TaskInfo, live: list[TaskInfo]) -> None:
        library = self._caller.library
        self._answer_promises(live)
        for name, slot in self.journal.read("signal wanted"):
            if self.journal.is_first_time("signal", name):
                library.app.signal(name, library.Item).send(self.handle, library.Item(slot, ANSWER))
        if main.divergence and main.state == "waiting":
            self._resolve(main.divergence)
        elif main.state == "waiting" and self._later_releases and self._has_reached_end():
            self.deploy(self._later_releases.pop())
            self._caller.deployed.send(self.handle, None)

    def _resolve(self, divergence: DivergenceInfo) -> None:
        """Resolve a pause. Without a resolution, leave the task one automatic try."""
        self.journal.write("paused", divergence.message)
        if self._setup.resolution and divergence.cause != "error":
            self._setup.resolution(self, divergence)
        elif divergence.tries > 1:
            raise Stuck(f"paused: {divergence.message}")

    def _answer_promises(self, tasks: list[TaskInfo]) -> None:
        for task in tasks:
            if task.reason == "unanswered":
                self._answer(task)

    def _answer(self, task: TaskInfo) -> None:
        """Complete a promise whose question is the name of a slot."""
        library = self._caller.library
        stored = self.client.get(task.id)
        slot = library.app.codec.decode(stored.payload, stored.content_type, dict[str, str])["question"]
        if not slot.startswith("ignore"):
            self.journal.effect(task.type, library.Item(slot, ANSWER), task.id)
            promise = getattr(library, task.type)
            content_type, data = promise.encoded(library.Item(slot, ANSWER))
            self.client.complete(task.id, data, content_type=content_type)

    def _has_reached_end(self) -> bool:
        return any(generation == self._setup.generations for generation, *_ in self.journal.read("seen"))

    def _has_planned_failure(self) -> bool:
        error = self._setup.failure is NeedsOperator and self.handle.status().error
        return bool(error) and error[0].endswith(NeedsOperator.__name__)

    def _is_settled(self, live: list[TaskInfo]) -> bool:
        """Return whether nothing more will happen, now that the main task has finished."""
        if any(MAY_STAY not in task.tags or task.state in ("pending", "running") for task in live):
            return False
        if self.journal.read("to compensate") and self.journal.is_first_time("wait for compensations"):
            self.stage.advance(COMPENSATION_DELAY_S)
            return False
        # The broker may not have submitted the hook yet.
        return not self._setup.has_hook or bool(self.journal.read("hook"))

    def _record_outcome(self) -> None:
        status = self.handle.status()
        outcome = self.handle.result() if status.state == "completed" else status.error and status.error[:2]
        self.journal.write("outcome", status.state, outcome)
        if self._setup.stores_log:
            self.journal.write("log", [line.split()[-1] for line in self.handle.log() if "marker " in line])
        if self.journal.read("streamed"):
            self._record_stream()
        if self._setup.has_outbox:
            for row in read_status(open_database(self._database_url)).rows:
                self.journal.write("outbox rejected", row.error)

    def _record_stream(self) -> None:
        """Record each partial result that a reader keeps as an effect."""
        parts = []
        for event in self.handle.stream(after=0).events():
            if event.kind == "restart":
                parts = [part for part in parts if part.step_id != event.step_id]
            elif event.kind == "part":
                parts.append(event)
        for part in parts:
            self.journal.write("effect", *part.value, str(part.offset))

    @property
    def _database_url(self) -> str:
        return f"sqlite:///{self._caller.database}"
