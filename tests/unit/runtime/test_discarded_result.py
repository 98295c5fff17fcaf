"""Only a function that the caller calls itself can have its result discarded."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from functools import cache, partial
from types import ModuleType

import pytest

from tests.unit.runtime.removal import remove
from tq.runtime.discarded_result import CALL_SITES, Discarded, is_result_discarded
from tq.runtime.frames import caller_frame


def verdicts_of(statement):
    """Run a statement in a coroutine, often enough for the interpreter to specialize it."""
    verdicts = set()

    def nap(*_args, **_kwargs):
        verdicts.add(is_result_discarded(caller_frame()))

    @dataclass(slots=True)
    class Clock:
        slot: object = nap
        method, static, prop = nap, staticmethod(nap), property(lambda self: nap)
        __call__ = nap

    lazy = ModuleType("lazy")
    lazy.__getattr__ = lambda name: nap
    names = {"nap": nap, "clock": Clock(), "lazy": lazy, "bound": partial(nap, 1), "cached": cache(nap), "kept": []}
    names |= {"asyncio": asyncio, "deque": deque, "partial": partial}
    exec(f"async def run(local):\n  for n in range(20):\n    {statement}", names)
    asyncio.run(names["run"](nap))
    return verdicts


@pytest.mark.parametrize(
    "statement",
    [
        "nap()",
        "nap(n, until=2)",
        "nap(*[1], **{'until': 2})",
        "nap(1 if n else 2, [x for x in 'ab'], await asyncio.sleep(0))",
        "nap(\n      len(kept),\n    )",
        "local(n)",
        "x = n\n    local(x)",
        "if n: nap(n)",
        "try: pass\n    finally: nap()",
        "def inner():\n      local(1)\n    inner()",
        "bound()",
        "lazy.nap(until=1)",
        "clock()",
        "clock.slot(1)",
        "clock.method(1)",
        "clock.static(1)",
    ],
)
def test_discarded_call_is_found(statement):
    assert verdicts_of(statement) == {Discarded.YES}


@pytest.mark.parametrize(
    "statement",
    [
        "result = nap()",
        "kept.append(nap())",
        "kept.extend(map(nap, [1]))",
        "waits = map(nap, [1])\n    extend = kept.extend\n    extend(waits)",
        "nap = kept.extend\n    nap(map(local, [1]))",
        "deque(map(partial(nap, 1), [1]))",
        "cached(n)",
    ],
)
def test_result_that_is_kept_or_passed_to_a_builtin_is_not_discarded(statement):
    assert verdicts_of(statement) == {Discarded.NO}


@pytest.mark.parametrize(
    "statement",
    [
        "[kept][0].extend(map(nap, [1]))",
        "(kept.extend if kept is not None else nap)(map(nap, [1]))",
        "(kept.extend or nap)(map(nap, [1]))",
        "partial(kept.extend, map(nap, [1]))()",
        "clock.prop(1)",
        "[*map(nap, [1])]",
    ],
)
def test_callee_that_cannot_be_looked_up_is_uncertain(statement):
    assert verdicts_of(statement) - {Discarded.NO} == {Discarded.PERHAPS}


def test_nothing_is_rejected_without_the_capability(monkeypatch):
    remove(monkeypatch, CALL_SITES)
    assert verdicts_of("nap()") == {Discarded.NO}
