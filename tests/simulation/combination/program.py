"""Builds the durable task that runs a case's operations."""

import logging
from functools import lru_cache, partial
from pathlib import Path

from tests.simulation.combination.codecs import OfSecondApp
from tests.simulation.combination.journal import Journal
from tests.simulation.combination.library import as_step, build_library
from tests.simulation.combination.operations import OPERATIONS
from tests.simulation.combination.setup import Release, Setup
from tests.simulation.combination.slot import Slot
from tests.simulation.combination.triggers import Triggers
from tests.unit.durable.virtual_time import run_without_loop
from tq import App, Finished, Retry, TqError, current, sleep

MAIN = "main"  # The name of the durable task, and of its queue.


class NeedsOperator(Exception):
    """An error that tq does not retry automatically."""


def name_slots(operations: list[str], setup: Setup) -> dict[str, str]:
    """Return the operation of each slot, by slot name. A single operation runs twice if there are branches."""
    copies = 2 if setup.branches and len(operations) == 1 else 1
    return {f"slot-{number}": operation for number, operation in enumerate(operations * copies)}


class Program:
    """One release of the application. Its task ``main`` takes the names of the operations to run."""

    def __init__(self, setup: Setup, release: Release, directory: Path, triggers: Triggers) -> None:
        self.setup = setup
        self.release = release
        self.journal = Journal(directory / "journal")
        self.database = directory / "outbox.db"
        app_codec, task_codec, child_codec = (
            codec and codec(triggers) for codec in (setup.app_codec, setup.task_codec, setup.child_codec)
        )
        self.app = App(codec=app_codec, runtime="asyncio")
        self.app._plain_tasks_may_wait = True  # As hooks, compensations and Django's tasks may.
        self.apps = [self.app]
        if setup.has_second_app:
            self.apps.append(App(codec=OfSecondApp(triggers), runtime="asyncio"))
        self.library = build_library(self.apps[-1], setup, release, self.journal, child_codec)
        self.deployed = self.app.signal("deployed")
        self._begin = as_step(begin, setup)
        self._store = as_step(store, setup, key=lambda: "observations")
        self._check = as_step(self._reach_bug, setup)
        self.main = self._declare_main(task_codec)
        if setup.has_hook:
            self.app.on_finished(self.main, name="main-hook", queue=MAIN)(self._record_end)

    def _record_end(self, task: Finished[list[str]], operations: list[str]) -> None:
        self.journal.write("hook", task.state, task.result, operations)

    def _reach_bug(self, location: str) -> None:
        if self.setup.bug == location and self.journal.is_first_time("bug"):
            raise NameError("planned")

    def _declare_main(self, codec):
        def in_thread(operations: list[str], generation: int = 1) -> list[str]:
            return run_without_loop(self._run(operations, generation))

        async def on_loop(operations: list[str], generation: int = 1) -> list[str]:
            return await self._run(operations, generation)

        setup = self.setup
        options = {"name": MAIN, "queue": MAIN, "give_up_on": NeedsOperator, "retry": Retry(5, backoff_base=0.1)}
        options |= {"codec": codec} if codec else {}
        options |= {"executor": "process"} if (setup.broker, setup.host) == ("real", "worker") else {}
        options |= {} if setup.runtime == "def" else {"runtime": setup.runtime}
        options |= {} if setup.waits_for_cleanup else {"wait_for_cleanup": False}
        options |= {"pause_on": NameError} if setup.bug else {}
        options |= {"store_log": True} if setup.stores_log else {}
        return getattr(self.app, setup.decorator)(**options)(in_thread if setup.runtime == "def" else on_loop)

    async def _run(self, operations: list[str], generation: int) -> list[str]:
        setup, is_last = self.setup, generation == self.setup.generations
        frame = Slot(self, "frame", generation)
        if current().is_rerun:
            self._reach_bug("replay")
        self._log(f"begin-{generation}")
        if setup.has_first_step:
            await frame.call(self._begin)
        seen = await self._run_operations(operations, generation) if self.release.has_operations or not is_last else {}
        self._reach_bug("function")
        if setup.bug == "step":
            await frame.call(self._check, "step")
        if setup.failure and is_last and (setup.final_state == "dead" or self.journal.is_first_time("failure")):
            raise setup.failure("planned")
        self.journal.write("seen", generation, await frame.call(self._store, seen), seen)
        if not is_last:
            continue_as_new = partial(self.main.continue_as_new, operations, generation + 1)
            await (setup.continuation(continue_as_new) if setup.continuation else continue_as_new())
        if len(setup.releases) > 1:
            await frame.method(self.deployed, "receive")
        elif setup.is_replayed:
            await frame.call(sleep, frame.long_wait_s)
        self._log("end")
        return operations

    def _log(self, line: str) -> None:
        if self.setup.stores_log:
            logging.getLogger(__name__).critical("marker %s", line)

    async def _run_operations(self, operations: list[str], generation: int) -> dict[str, list]:
        """Run the operations, and return the observations of each slot."""
        slots = {Slot(self, name, generation): row for name, row in name_slots(operations, self.setup).items()}
        bodies = [partial(observe, OPERATIONS[row], slot) for slot, row in slots.items()]
        if self.setup.around:
            bodies = [partial(self.setup.around, body, slot) for body, slot in zip(bodies, slots, strict=True)]
        await (self.setup.branches or one_by_one)(bodies)
        return {slot.name: slot.seen for slot in slots}


build_program = lru_cache(maxsize=8)(Program)
"""Return a program that earlier runs may have used, because declaring its tasks takes as long as a short run."""


async def observe(operation, slot: Slot) -> None:
    """Run an operation, and add the way in which it ended to its observations."""
    try:
        await operation(slot)
    except TqError as error:
        slot.see("raised", f"{type(error).__name__}: {error.message}")
    else:
        slot.see("returned", None)


async def one_by_one(bodies) -> None:
    for body in bodies:
        await body()


def begin() -> None:
    """Give the task a step history."""


def store(seen: dict[str, list]) -> dict[str, list]:
    """Keep the observations of the first run, for comparison with those of each replay."""
    return seen
