"""Checks that the log has no command from a client that lacked permission for it (see ``workload/api_keys.py``)."""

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
    """Yield a violation for each command in the committed log that its client had no permission to send.

    The simulation has two restricted clients. One has a read-only API key and must never submit a task. The other must
    not submit a task after its key has been revoked. Neither may change queue settings. A task's payload starts with
    the name of the client that submitted it.
    """
    forbidden = {READ_ONLY_CLIENT}
    for entry in entries:
        for command, requester in _iter_commands(entry):
            if isinstance(command, c.KeyRevoke):
                # In the simulation, a key is revoked by its name, which is also the name of its client.
                forbidden.add(command.key)
            elif isinstance(command, c.QueueSet) and requester in RESTRICTED_CLIENTS:
                yield Violation(
                    "rights", "", f"{requester} changed queue settings without permission in entry {entry.index}"
                )
            elif isinstance(command, c.Submit):
                for task in map(parse, command.specs):
                    submitter = task.payload.partition(b"-")[0].decode()
                    if submitter in forbidden:
                        yield Violation(
                            "rights",
                            task.id.hex(),
                            f"{submitter} submitted the task without permission in entry {entry.index}",
                        )


def _iter_commands(entry: Entry) -> Iterator[tuple[c.Command | TqError, str]]:
    """Yield each command in a log entry, or the error from decoding it, with the name of the client that sent it.

    Only a command that is wrapped in an audit record (``Audited``) has that name. For other commands, it is empty.
    """
    if entry.data:
        format_, _time_ms, arrays = cbor.loads_entry(entry.data)
        for array in arrays:
            command = decode(array, format_)
            if isinstance(command, c.Audited):
                yield decode(command.command, format_), command.by
            else:
                yield command, ""
