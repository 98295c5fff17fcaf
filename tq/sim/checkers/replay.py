"""Checks reads and state digests by replaying all committed entries on a separate state machine."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from tq.errors import NotFound, TqError
from tq.model import cbor
from tq.raft.commit_queue import Entry
from tq.sim.checkers.history_records import Read
from tq.sim.checkers.tasks import Violation
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.commands import Audited, Command
from tq.statemachine.decode import decode
from tq.statemachine.results import ApplyResult
from tq.statemachine.views import queries
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore
from tq.store.txn import ReadTxn

StateAndFence = tuple[str | None, int]


class LogChecker(Protocol):
    """A checker that follows the committed log."""

    def check_entry(
        self, commands: Sequence[Command | TqError], applied: ApplyResult, machine: StateMachine, txn: ReadTxn
    ) -> Iterator[Violation]:
        """Check an entry that ``machine`` has just applied to ``txn``."""
        ...


def check_replay(
    entries: Iterable[Entry],
    settings: Settings,
    reads: Iterable[Read],
    digests: dict[int, bytes],
    checkers: Sequence[LogChecker] = (),
) -> Iterator[Violation]:
    """Replay ``entries``, and compare each read and digest with the state at its index.

    ``digests`` contains the nodes' state digests by log index. Each of ``checkers`` also checks every entry.
    """
    by_index: defaultdict[int, list[Read]] = defaultdict(list)
    for read in reads:
        if read.state is not None:  # A "not found" response has no index.
            by_index[read.index].append(read)
    store = MemoryStore()
    machine = StateMachine(store.txn, settings)
    for entry in entries:
        # Raft's own entries, such as a new leader's first one, have no commands for the state machine.
        if entry.data:
            applied = machine.apply(entry.index, entry.data)
            for checker in checkers:
                yield from checker.check_entry(_read_commands(entry.data), applied, machine, store.txn)
        for read in by_index.pop(entry.index, ()):
            replayed = _read_task(store, bytes.fromhex(read.id))
            if replayed != (read.state, read.fence):
                yield Violation(
                    "read",
                    read.id,
                    f"a read at index {read.index} shows {read.state} with fence {read.fence}, but replaying the "
                    f"log gives {replayed}",
                )
        digest = digests.get(entry.index)
        if digest is not None and digest != state_digest(store.txn):
            yield Violation("state", "", f"the nodes' state after entry {entry.index} differs from a replay of the log")
    for index in by_index:
        yield Violation("read", by_index[index][0].id, f"a read was served at index {index}, which was never committed")


def _read_commands(data: bytes) -> list[Command | TqError]:
    """Return the commands of an entry, without their audit wrappers."""
    _format, _time_ms, arrays = cbor.loads_entry(data)
    return [decode(command.command) if isinstance(command, Audited) else command for command in map(decode, arrays)]


def _read_task(store: MemoryStore, id: bytes) -> StateAndFence:
    """Return a task's state and fencing token, or (None, 0) if the task does not exist."""
    try:
        # The 0 requests none of the task's optional parts, such as its payload.
        task = queries.get_task(store.txn, id, 0)
    except NotFound:
        return None, 0
    return task["state"], task["fence"] or 0
