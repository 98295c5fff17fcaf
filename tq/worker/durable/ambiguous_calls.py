"""Equal calls of a step are told apart by their count. Parallel branches may come to them in another order the next
time, and then each gets what the other one got: harmless if that is the same, else somebody should be told."""

from __future__ import annotations

import attrs

from tq.worker.durable.branches import Branch, goes_on_beside


@attrs.define(eq=False)
class Twin:
    """A call. results: hashes of what it has returned, and of what those have that could take its place."""

    branch: Branch
    results: set[int]
    is_running: bool = False


class Twins:
    """
    Attributes:
        names: of steps whose results a later run may swap.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._last: dict[bytes, Twin] = {}

    def called(self, key: bytes, branch: Branch) -> Twin:
        """key: what all that are equal are known by."""
        last = self._last.get(key)
        is_rival = last is not None and (last.is_running or goes_on_beside(last.branch, branch))
        twin = self._last[key] = Twin(branch, last.results if last and is_rival else set())
        return twin

    def returned(self, twin: Twin, name: str, result: bytes | None) -> bool:
        """Whether its step is a new one of ``names``."""
        twin.results.add(hash(result))
        if len(twin.results) == 1 or name in self.names:
            return False
        self.names.add(name)
        return True
