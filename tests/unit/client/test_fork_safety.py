"""Resetting registered objects in a forked child."""

import os
import weakref

import pytest

from tq.client.fork_safety import register_for_fork
from tq.client.ids import IdGenerator
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom
from tq.system import RealRandom


class ForkObserver:
    def __init__(self) -> None:
        self.times = 0
        register_for_fork(self)

    def reset_after_fork(self) -> None:
        self.times += 1


def in_child(action: object) -> int:
    child = os.fork()
    if child == 0:
        code = 99
        try:
            code = action()  # type: ignore[operator]
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_only_the_child_is_reset() -> None:
    observer = ForkObserver()
    assert in_child(lambda: observer.times) == 1
    assert observer.times == 0


def test_registration_does_not_keep_objects_alive() -> None:
    observer = ForkObserver()
    seen = weakref.ref(observer)
    del observer
    assert seen() is None


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_child_generates_different_ids() -> None:
    ids = IdGenerator(VirtualClock(), RealRandom())
    ids.take(1)
    read_end, write_end = os.pipe()
    assert in_child(lambda: 0 if os.write(write_end, ids.take(1)[0].to_bytes(16, "big")) == 16 else 1) == 0
    assert os.read(read_end, 16) != ids.take(1)[0].to_bytes(16, "big")
    os.close(read_end)
    os.close(write_end)


def test_ids_keep_increasing_after_a_reset() -> None:
    ids = IdGenerator(VirtualClock(), SeededRandom(1))
    first = ids.take(1)[0]
    ids.reset_after_fork()
    assert ids.take(1)[0] > first
