"""Finds out where a suspended coroutine is blocked."""

import gc
from types import AsyncGeneratorType, FrameType
from typing import Any, Final
lazy import asyncio

lazy import trio

from tq.runtime.asyncio_loop import asyncio_probe
from tq.runtime.capability import Capability
from tq.runtime.frames import module_of

_ATTRIBUTES: Final = (("cr_frame", "cr_await"), ("gi_frame", "gi_yieldfrom"), ("ag_frame", "ag_await"))
"""The names of the frame and the awaited object of a coroutine, a generator and an async generator."""
_JOINING_FUNCTIONS: Final[dict[str, tuple[str, ...]]] = {
    "NurseryManager.__aexit__": ("trio.",),
    "TaskGroup.__aexit__": ("asyncio.", "anyio."),
}
"""The functions in which a task waits for the tasks that it started, with the prefixes of their modules."""


def coroutine_frames(awaitable: Any) -> list[FrameType]:
    """Return the frames of a suspended coroutine, outermost first."""
    frames = []
    while awaitable is not None:
        for frame_name, awaited_name in _ATTRIBUTES:
            if (frame := getattr(awaitable, frame_name, None)) is not None:
                frames.append(frame)
                # Reading what a running frame awaits can crash Python 3.11 and 3.12. Only such a frame has a caller,
                # whereas `ag_running` is also true during an `await`. A call between the check and the read would let
                # another thread resume the frame.
                awaitable = getattr(awaitable, awaited_name, None) if frame.f_back is None else None
                break
        else:
            # An async generator is awaited through a built-in helper object, which has no attribute for it.
            referents = gc.get_referents(awaitable) if type(awaitable).__module__ == "builtins" else ()
            awaitable = next((item for item in referents if isinstance(item, AsyncGeneratorType)), None)
    return frames


def is_joining(frames: list[FrameType]) -> bool:
    """Return whether a task with these frames is at the end of a nursery or task group, waiting for its children."""
    return JOINS.is_available() and _is_joining(frames)


def _is_joining(frames: list[FrameType]) -> bool:
    return any(module_of(frame).startswith(_JOINING_FUNCTIONS.get(frame.f_code.co_qualname, ())) for frame in frames)


# ---- Probes ------------------------------------------------------------------------------------------


def _probe_joins() -> bool:

    results = []

    async def inspect_parent(parent: Any) -> None:
        results.append(_is_joining(coroutine_frames(parent)))

    async def on_trio() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inspect_parent, trio.lowlevel.current_task().coro)

    async def on_asyncio() -> bool:
        async with asyncio.TaskGroup() as group:
            group.create_task(inspect_parent(asyncio.current_task().get_coro()))  # type: ignore[union-attr]
        return results == [True, True]

    trio.run(on_trio)
    return asyncio_probe(on_asyncio)()


JOINS: Final = Capability(
    "recognize the end of a nursery or task group",
    "A durable task that waits in a nursery or task group is suspended only after the usual idle period.",
    _probe_joins,
)
