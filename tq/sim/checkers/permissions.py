"""Nobody gets a thing done without the right to it: what the log has of those who may do
less than they try (``sim/workload/api_keys.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tq.errors import TqError
from tq.model import cbor
from tq.model.task_spec import parse
from tq.raft.commit_queue import Entry
from tq.sim.checkers.tasks import Violation
from tq.sim.workload.api_keys import READ_ONLY_CLIENT, REVOKED_CLIENT
from tq.statemachine import commands as c
from tq.statemachine.decode import decode

RESTRICTED_CLIENTS = (REVOKED_CLIENT, READ_ONLY_CLIENT)


def check_permissions(entries: Iterable[Entry]) -> Iterator[Violation]:
    """Submissions of one that may only look; those of the other behind the end of
    its key; and what neither may ever do."""
    ended = {READ_ONLY_CLIENT}
    for entry in entries:
        for command, by in _iter_commands(entry):
            if isinstance(command, c.KeyRevoke):
                ended.add(command.key)
            elif isinstance(command, c.QueueSet) and by in RESTRICTED_CLIENTS:
                yield Violation("rights", "", f"{by} has set a queue by entry {entry.index}")
            elif isinstance(command, c.Submit):
                for task in map(parse, command.specs):
                    who = task.payload.partition(b"-")[0].decode()
                    if who in ended:
                        yield Violation("rights", task.id.hex(), f"{who} has submitted it by entry {entry.index}")


def _iter_commands(entry: Entry) -> Iterator[tuple[c.Command | TqError, str]]:
    """With who wanted it, where that is written down."""
    if entry.data:
        format_, _time_ms, arrays = cbor.loads_entry(entry.data)
        for array in arrays:
            command = decode(array, format_)
            if isinstance(command, c.Audited):
                yield decode(command.command, format_), command.by
            else:
                yield command, ""
