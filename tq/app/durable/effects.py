"""How a function that remembers submits and waits, written once for threads and coroutines: a generator yields what is
to be done next, in both ways, and gets the answer, or the error."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from tq.app.effects import adrive, drive
from tq.util.event_loop import loop_here
from tq.worker.attempts.checkpoints import event_here
from tq.worker.durable.flush import asettle, settle
from tq.worker.durable.step_log import Memory

if TYPE_CHECKING:
    from tq.app.app import App

T = TypeVar("T")


class Act(NamedTuple):
    """``do`` blocks its thread, ``ado`` is awaited."""

    do: Callable[[], Any]
    ado: Callable[[], Awaitable[Any]]


Acts = Generator[Act, Any, T]


def run(acts: Acts[T]) -> T:
    return drive(acts, lambda act: act.do())


async def arun(acts: Acts[T]) -> T:
    return await adrive(acts, lambda act: act.ado())


def asking(app: App, verb: str, *args: Any, **kwargs: Any) -> Act:
    """A verb of the client."""
    return Act(lambda: getattr(app.client, verb)(*args, **kwargs), partial(app.ask, verb, *args, **kwargs))


def settling(memory: Memory) -> Act:
    """Until all is stored."""
    return Act(partial(settle, memory), partial(asettle, memory))


def napping(memory: Memory, seconds: float) -> Act:
    return Act(partial(memory.context.wait_cancelled, seconds), partial(nap, seconds))


# ---- on event loops -----------------------------------------------------------------------------------------


async def nap(seconds: float) -> None:
    module: Any = sys.modules[loop_here() or "asyncio"]
    await module.sleep(seconds)


async def turn() -> None:
    """Let the event loop cut this off, if it is about to."""
    if loop_here() == "trio":
        await sys.modules["trio"].lowlevel.checkpoint()
    else:
        await sys.modules["asyncio"].sleep(0)


async def forever() -> None:
    """Until what cut it off does so again."""
    event, _post = event_here()
    await event.wait()


TURN: Final = Act(lambda: None, turn)
FOREVER: Final = Act(lambda: None, forever)
