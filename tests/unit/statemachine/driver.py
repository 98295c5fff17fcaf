"""A test driver for a state machine on an in-memory store. Compare ``digest()`` values to detect writes."""

from typing import Any

from tests.simulation.statemachine.model_formats import lowest_format
from tq.model.enums import Outcome
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.results import ApplyResult
from tq.statemachine.settings import Settings
from tq.statemachine.views import queries
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore

START_MS = 1_700_000_000_000
SESSION = b"session".ljust(16, b"-")


def id_of(n: int) -> bytes:
    return n.to_bytes(16, "big")


class Driver:
    """Applies commands to a state machine, one log entry at a time.

    ``format_`` is the format of the entries. With None, each entry has the lowest format that it needs, as in the log
    of an earlier release.
    """

    def __init__(self, settings: Settings = Settings(), format_: int | None = FORMAT) -> None:  # noqa: B008  # frozen
        self.settings = settings
        self.format = format_
        self.store = MemoryStore()
        self.txn = self.store.txn
        self.machine = StateMachine(self.txn, settings)
        self.index = 0
        self.now_ms = START_MS
        self.operation_count = 0
        self.apply()  # Store the log time now, so that only commands change the digest.

    def apply(self, *commands: c.Command) -> ApplyResult:
        self.index += 1
        return self.machine.apply(
            self.index, encode_entry(self.now_ms, commands, self.format or lowest_format(commands))
        )

    def execute(self, command: c.Command) -> Any:
        return self.apply(command).responses[0]

    def digest(self) -> bytes:
        return state_digest(self.txn)

    def restart(self) -> None:
        self.machine = StateMachine(self.txn, self.settings)

    def open_session(
        self, session: bytes = SESSION, types: tuple[str, ...] = ("echo",), queues: tuple[str, ...] = ("default",)
    ) -> None:
        assert self.execute(c.SessionOpen(session, "worker", list(types), list(queues))) is None

    def submit(self, *numbers: int, atomic: bool = False, **fields: Any) -> Any:
        fields = {"type": "echo", "payload": b"", **fields}
        return self.execute(c.Submit([encode(Spec(id=id_of(n), **fields)) for n in numbers], atomic))

    def claim(self, max_n: int = 1, queues: tuple[str, ...] = (), session: bytes = SESSION) -> list[tuple[bytes, int]]:
        """Claim up to ``max_n`` tasks, and return the ``(id, fence)`` of each grant."""
        applied = self.apply(c.Claim(session, self.index, list(queues), max_n))
        assert isinstance(applied.responses[0], list), applied.responses
        return [(id, fence) for id, fence, _ in applied.granted]

    def report(self, id: bytes, fence: int, outcome: Outcome, body: Any = None, draw: int = 7) -> Any:
        return self.execute(c.Report(SESSION, [[id, fence, int(outcome), body]], draw))[0]

    def complete(self, id: bytes, fence: int, result: bytes = b"r") -> Any:
        return self.report(id, fence, Outcome.COMPLETE, ["text/plain", result])

    def fail(self, id: bytes, fence: int, *, permanent: bool = False, error: Any = None) -> Any:
        return self.report(id, fence, Outcome.FAIL, [error or ["E", "m", "t"], permanent, None])

    def new_operation_id(self) -> bytes:
        self.operation_count += 1
        return b"op" + self.operation_count.to_bytes(14, "big")

    def advance(self, kind: c.Timer, limit: int = 500) -> Any:
        return self.execute(c.Advance(int(kind), limit, 7))

    def queues(self) -> list[dict[str, Any]]:
        """Return the rows of all queues, sorted by name."""
        pages = queries.queue_pages(self.txn, self.now_ms)
        return sorted((row for page in pages for _number, row in page), key=lambda row: str(row["name"]))

    def view(self, n: int, parts: int = 7) -> dict[str, Any]:
        return queries.get_task(self.txn, id_of(n), parts)

    def state(self, n: int) -> str:
        return self.view(n, 0)["state"]

    def make_dead(self, *numbers: int, **fields: Any) -> None:
        """Submit and claim tasks, then fail them permanently."""
        self.submit(*numbers, **fields)
        for id, fence in self.claim(len(numbers)):
            self.fail(id, fence, permanent=True)


class CountingTxn:
    """A transaction wrapper that counts reads and scanned rows."""

    def __init__(self, txn: Any) -> None:
        self._txn = txn
        self.reads = 0

    def get(self, *key: Any) -> Any:
        self.reads += 1
        return self._txn.get(*key)

    def scan(self, *range_: Any) -> Any:
        rows = self._txn.scan(*range_)
        self.reads += 1 + len(rows)
        return rows

    def __getattr__(self, name: str) -> Any:
        return getattr(self._txn, name)
