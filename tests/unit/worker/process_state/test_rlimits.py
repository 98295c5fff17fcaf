"""The restoration of limits that a handler has lowered."""

import resource
import sys
from collections.abc import Iterator

import pytest

from tq.worker.process_state import restore
from tq.worker.process_state.restore import SavedLimits


@pytest.fixture(autouse=True)
def put_back() -> Iterator[None]:
    depth, files = sys.getrecursionlimit(), resource.getrlimit(resource.RLIMIT_NOFILE)
    yield
    sys.setrecursionlimit(depth)
    resource.setrlimit(resource.RLIMIT_NOFILE, files)


def test_lowered_limits_are_restored_and_raised_ones_kept() -> None:
    depth, (soft, hard) = sys.getrecursionlimit(), resource.getrlimit(resource.RLIMIT_NOFILE)
    limits = SavedLimits()
    assert limits.restore() == []
    sys.setrecursionlimit(depth - 100)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
    assert limits.restore() == ["recursion", "RLIMIT_NOFILE"]
    assert (sys.getrecursionlimit(), resource.getrlimit(resource.RLIMIT_NOFILE)) == (depth, (soft, hard))
    sys.setrecursionlimit(depth + 100)
    assert limits.restore() == []
    assert sys.getrecursionlimit() == depth + 100
    assert not limits.is_unrestorable


class System:
    """A fake ``resource`` module for a process that cannot raise its hard limits."""

    RLIM_INFINITY = resource.RLIM_INFINITY

    def __init__(self) -> None:
        self.limits = dict.fromkeys(restore.RLIMITS.values(), (resource.RLIM_INFINITY, resource.RLIM_INFINITY))

    def getrlimit(self, kind: int) -> tuple[int, int]:
        return self.limits[kind]

    def setrlimit(self, kind: int, limits: tuple[int, int]) -> None:
        assert limits[1] == self.limits[kind][1]
        self.limits[kind] = limits


def test_lowered_hard_limit_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    system = System()
    monkeypatch.setattr(restore, "resource", system)
    limits = SavedLimits()
    system.limits[resource.RLIMIT_AS] = (5, 10)
    assert limits.restore() == ["RLIMIT_AS"]
    assert limits.is_unrestorable
    assert system.limits[resource.RLIMIT_AS] == (10, 10)
    assert limits.restore() == []
