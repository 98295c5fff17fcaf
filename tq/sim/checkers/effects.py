"""Checks that every node derives the same responses, events, grants and state from each log entry."""

import hashlib
from collections.abc import Callable

from tq.broker.broker import Broker
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.results import ApplyResult
from tq.store.digest import state_digest

DIGEST_EVERY = 50  # In log entries. Computing a digest reads the whole store.


class DeterminismChecker:
    """A checker that compares apply results and state digests across nodes and restarts.

    Attributes:
        digests: The state digest after each sampled log index.
        last_index: The highest index that any node has applied.
    """

    def __init__(self) -> None:
        self.digests: dict[int, bytes] = {}
        self.last_index = 0
        # A hash of each entry's result on the first node that applied it.
        self._result_hashes: dict[int, bytes] = {}

    def watch(self, process_name: str, broker: Broker) -> None:
        """Check every entry that ``broker`` applies from now on."""
        on_each_entry(broker, lambda applied: self._check_entry(process_name, broker, applied))

    def _check_entry(self, process_name: str, broker: Broker, applied: ApplyResult) -> None:
        """Compare an entry's result with that of the first node to apply it, and periodically the whole state too."""
        index = applied.index
        self.last_index = max(self.last_index, index)
        result_hash = hashlib.sha256(repr(applied).encode()).digest()
        if self._result_hashes.setdefault(index, result_hash) != result_hash:
            raise InvariantViolation(
                f"{process_name} applied entry {index} with a different result than another node: {applied!r:.500}"
            )
        if index % DIGEST_EVERY == 0:
            self.compare(process_name, index, state_digest(broker.txn))

    def compare(self, process_name: str, index: int, digest: bytes) -> None:
        """Record the state digest at ``index``. Raises ``InvariantViolation`` if another node's differs."""
        expected = self.digests.setdefault(index, digest)
        if expected != digest:
            raise InvariantViolation(f"{process_name} has a different state than another node after entry {index}")


def on_each_entry(broker: Broker, check: Callable[[ApplyResult], None]) -> None:
    """Call ``check`` with each entry that ``broker`` applies from now on, before the broker publishes its events."""
    publish = broker.replica.events.on_applied

    def on_applied(applied: ApplyResult) -> None:
        check(applied)
        publish(applied)

    broker.replica.events.on_applied = on_applied  # type: ignore[method-assign]
