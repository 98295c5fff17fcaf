"""The interface through which an operation runs, the same in a ``def`` task and in a coroutine."""

import inspect
import sqlite3
from contextlib import closing
from decimal import Decimal

from tests.simulation.combination.library import LONG_WAIT_S
from tests.support.outbox import begin_outbox
from tq import current, sleep
lazy from tests.simulation.combination.program import Program

RELAY_WAIT_S = 60  # The driver runs the relay several times in this period.


class Slot:
    """One execution of an operation in a program. The library's members are available as attributes.

    Attributes:
        item: The value to work on. It carries the slot's name, by which the oracle attributes effects.
        key: A key that no other slot, generation or task uses.
        seen: The operation's observations, as ``[label, value]`` pairs.
    """

    def __init__(self, program: Program, name: str, generation: int) -> None:
        self.name = name
        self.item = program.library.Item(name, Decimal(program.release.amount))
        self.key = f"{current().id}.{generation}.{name}"
        self.signal = program.library.app.signal(f"{name}.{generation}", program.library.Item)
        self.long_wait_s = LONG_WAIT_S[program.setup.broker]
        self.seen: list[list[str]] = []
        self._program = program

    def __getattr__(self, name: str):
        return getattr(self._program.library, name)

    def see(self, label: str, value) -> None:
        """Observe a value that must equal that of the plain run."""
        self.seen.append([label, repr(value).replace(self.name, "SLOT")])

    def see_stable(self, label: str, value) -> None:
        """Observe a value, such as an ID, that differs between runs but must be the same in every replay."""
        self.seen.append([label, type(value).__name__, repr(value)])

    def see_handle(self, handle) -> None:
        self.see("handle", (type(handle).__name__, handle.error))
        self.see("handle.outcome", handle.outcome)
        self.see_stable("handle.id", handle.id)
        self.see_stable("handle.steps", [step.id for step in getattr(handle, "steps", ())])

    def is_first_time(self, event: str) -> bool:
        return self._program.journal.is_first_time(event, self.key)

    def request_signal(self) -> None:
        """Ask the driver to send ``signal`` to the task."""
        self._program.journal.write("signal wanted", self.signal.name, self.name)

    async def call(self, function, *args):
        """Call a step or another function that needs ``await`` only in a coroutine."""
        result = function(*args)
        return await result if inspect.isawaitable(result) else result

    async def method(self, target, name: str, *args, **kwargs):
        """Call a blocking method, or its counterpart with the prefix ``a`` in a coroutine."""
        if self._program.setup.runtime == "def":
            return getattr(target, name)(*args, **kwargs)
        return await getattr(target, f"a{name}")(*args, **kwargs)

    async def send(self, target, name: str, *args, **kwargs):
        """Call a method that submits a task or sends a signal. If the setup has an outbox, the call uses it."""
        if not self._program.setup.has_outbox:
            return await self.method(target, name, *args, **kwargs)
        with closing(sqlite3.connect(self._program.database)) as connection, connection, begin_outbox(connection):
            result = await self.method(target, name, *args, **kwargs)
        await self.call(sleep, RELAY_WAIT_S)
        return result
