"""Turns an exception from the state machine into an error that names the log entry and the ways to recover."""

from tq.errors import DataDamaged, StorageFailed, TqError
from tq.model import cbor
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import Command
from tq.statemachine.decode import decode
from tq.statemachine.format_version import UnsupportedFormat
from tq.statemachine.results import ApplyResult
from tq.store.store import StoreFull


class EntryFailed(AssertionError):
    """The state machine raised an exception, which is this error's cause. The state contains a part of the entry.

    This is not a ``TqError``, so that no handler can mistake it for the response to a request.
    """

    def __init__(self, index: int, data: bytes, cause: Exception) -> None:
        names = ", ".join(dict.fromkeys(type(command).__name__ for command in read_commands(data)))
        self.index = index
        self.summary = f"cannot apply log entry {index} ({names or 'unreadable'}): {type(cause).__name__}: {cause}"
        super().__init__(
            f"{self.summary}. If the other nodes have applied this entry, this node's store is corrupt, so run "
            "`tq cluster rebuild` on it. Otherwise, this is probably a bug in tq. Keep the data directories, and "
            f"either install a fixed version, or run `tq restore DATA_DIR --config FILE --before-entry {index}` to "
            "continue without this entry and the later ones"
        )


def apply_entry(machine: StateMachine, index: int, data: bytes) -> ApplyResult:
    """Apply a log entry. Raises EntryFailed for every exception that does not already explain itself."""
    try:
        return machine.apply(index, data)
    except StoreFull, DataDamaged, StorageFailed, UnsupportedFormat:
        raise
    except Exception as error:
        raise EntryFailed(index, data, error) from error


def read_commands(data: bytes) -> list[Command]:
    """Return an entry's valid commands for a report, or none if decoding is what fails."""
    try:
        format_, _time_ms, arrays = cbor.loads_entry(data)
        commands = [decode(array, format_) for array in arrays]
    except Exception:  # noqa: BLE001 - the bug that is being reported can raise anything
        return []
    return [command for command in commands if not isinstance(command, TqError)]
