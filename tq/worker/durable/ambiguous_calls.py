"""Equal calls of a step are told apart by their count. Parallel branches may come to them in another order the next
time, and then each gets what the other one got: harmless if that is the same, else somebody should be told."""

from __future__ import annotations

import attrs

from tq.worker.durable.branches import Branch, is_concurrent


@attrs.define(eq=False)
class TrackedCall:
    """A call. results: hashes of what it has returned, and of what those have that could take its place."""

    branch: Branch
    result_hashes: set[int]
    is_running: bool = False


class AmbiguousCallDetector:
    """
    Attributes:
        names: of steps whose results a later run may swap.
    """

    def __init__(self) -> None:
        self.step_names: set[str] = set()
        self._last_calls: dict[bytes, TrackedCall] = {}

    def record_call(self, key: bytes, branch: Branch) -> TrackedCall:
        """key: what all that are equal are known by."""
        last = self._last_calls.get(key)
        is_rival = last is not None and (last.is_running or is_concurrent(last.branch, branch))
        twin = self._last_calls[key] = TrackedCall(branch, last.result_hashes if last and is_rival else set())
        return twin

    def record_result(self, twin: TrackedCall, name: str, result: bytes | None) -> bool:
        """Whether its step is a new one of ``names``."""
        twin.result_hashes.add(hash(result))
        if len(twin.result_hashes) == 1 or name in self.step_names:
            return False
        self.step_names.add(name)
        return True
