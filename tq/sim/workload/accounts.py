"""The users of *accounts*, which are durable tasks that receive signals, pause and continue as new.

``account_worker.py`` runs the tasks, and ``checkers/ledgers.py`` checks the recorded history. Every account completes
in the end, because the operator retries those that were cancelled or are dead.
"""

import json
from collections.abc import Callable, Iterator
from typing import Any, Final

from tq.errors import from_wire
from tq.model.divergence import ACTIONS, Action
from tq.model.enums import State
from tq.model.task_spec import UNIQUE_RUNNING, Retry, Spec, encode
from tq.protocol import messages as m
from tq.sim.checkers.ledgers import RESOLUTION, SIGNAL, AccountHistory, FinalAccount, Intervention, Request, SentSignal
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import Workload
from tq.statemachine.durable import mailbox
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn

QUEUE: Final = "accounts"
TYPE: Final = "account"
SIGNAL_NAME: Final = "deposit"
KEYS: Final = ("ana", "ben", "eve")
CANCELLED_KEY: Final = "eve"  # The other keys rarely have two holders, so their signals keep one order.
RESULT_PART: Final = 2  # The bit that makes a task lookup include the result


class _Requester(Actor):
    """An actor that sends one request at a time, and resends it until its outcome is known."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self.history = workload.accounts
        self._resend: Callable[[], None] | None = None

    @property
    def unconfirmed_count(self) -> int:
        return int(self._resend is not None)

    def act(self) -> None:
        if not self.in_flight:
            (self._resend or self.begin)()

    def begin(self) -> None:
        """Choose and send the next request."""
        raise NotImplementedError

    def send(self, record: Request, on_success: Callable[[Any], None], kind: type[m.Message], *fields: Any) -> None:
        """Send a request, and store its outcome in ``record``. ``on_success`` may revise that outcome."""
        attempt_count = 0

        def on_reply(reply: Any) -> None:
            if not isinstance(reply, m.ErrorReply):
                record.verdict, record.index = "applied", reply.index
                on_success(reply)
            elif from_wire(reply.error).retryable:
                return
            elif from_wire(reply.error).code != "UNSUPPORTED" and attempt_count == 1:
                record.verdict = "rejected"  # After a resend, the first copy may still be on its way.
            record.end, self._resend = self.history.tick(), None

        def resend() -> None:
            nonlocal attempt_count
            attempt_count += 1
            self.request(on_reply, kind, *fields)

        self._resend = resend
        resend()


class SignalSender(_Requester):
    """A client that sends signals with unique values, usually together with a task to start."""

    def begin(self) -> None:
        if self.workload.is_draining or not self.chance(60):
            return
        key, is_with_start = KEYS[self.random.below(len(KEYS))], self.chance(80)
        signal = SentSignal(self.history.tick(), key, f"{SIGNAL}{len(self.history.signals)}", is_with_start)
        self.history.signals.append(signal)
        to: bytes | str = key
        if is_with_start:
            spec = Spec(self.random.bytes(16), TYPE, b"[]", QUEUE, retry=Retry(2, 100), unique=(key, UNIQUE_RUNNING))
            self.history.keys[spec.id], to = key, encode(spec)

        def on_success(reply: m.SignalReply) -> None:
            signal.receiver = reply.id

        fields = (self.random.bytes(16), to, SIGNAL_NAME, "text/plain", signal.entry.encode())
        self.send(signal, on_success, m.Signal, *fields)


class AccountOperator(_Requester):
    """An operator who resolves paused accounts, cancels some accounts, and retries those that did not complete."""

    def begin(self) -> None:
        receivers = [signal.receiver for signal in self.history.signals[-10:] if signal.key == CANCELLED_KEY]
        if any(receivers) and not self.workload.is_draining and self.chance(3):
            self.request(lambda _reply: None, m.CancelTask, [max(filter(None, receivers))], self.random.below(500))
        elif self.chance(20):
            self.request(self._on_paused, m.ListDurable, "paused", QUEUE)
        elif self.chance(10):
            self.request(self._on_unsuccessful, m.ListTasks, {"queue": QUEUE, "state": ["dead", "cancelled"]})
        elif self.workload.is_draining and self.chance(10):
            self.request(self._on_waiting, m.ListTasks, {"queue": QUEUE, "state": "waiting"})

    def _on_paused(self, reply: Any) -> None:
        if not isinstance(reply, m.ListDurableReply) or not reply.tasks:
            return
        task, action = reply.tasks[self.random.below(len(reply.tasks))], ACTIONS[self.random.below(len(ACTIONS))]
        position, name = task["divergence"]["position"], task["divergence"]["recorded"]
        record = Intervention(self.history.tick(), task["id"], is_retry=False)
        record.entry = None if action == Action.RETRY else RESOLUTION + name
        self._intervene(record, m.Resolve, [[record.id, position]], name, action, name)

    def _on_unsuccessful(self, reply: Any) -> None:
        if isinstance(reply, m.ListReply) and reply.tasks:
            record = Intervention(self.history.tick(), reply.tasks[0]["id"], is_retry=True)
            self._intervene(record, m.RetryTasks, [record.id])

    def _on_waiting(self, reply: Any) -> None:
        """Wake a suspended account with one more signal, so that it can complete."""
        if isinstance(reply, m.ListReply) and (ids := [one["id"] for one in reply.tasks if one["reason"] == "asleep"]):
            entry = f"{SIGNAL}{len(self.history.signals)}"
            signal = SentSignal(self.history.tick(), self.history.keys[ids[0]], entry, False, ids[0])
            self.history.signals.append(signal)
            fields = (self.random.bytes(16), ids[0], SIGNAL_NAME, "text/plain", entry.encode())
            self.send(signal, lambda _reply: None, m.Signal, *fields)

    def _intervene(self, record: Intervention, kind: type[m.Message], *fields: Any) -> None:
        def on_success(reply: Any) -> None:
            ((state, error),) = reply.items
            if error is not None:
                record.verdict = "rejected"
            elif state == State.RUNNING:  # The resolution is deferred, and applies only if the task diverges again.
                record.verdict, record.is_deferred = "unknown", True

        self.history.interventions.append(record)
        self.send(record, on_success, kind, self.random.bytes(16), *fields)


def count_incomplete(txn: ReadTxn, history: AccountHistory) -> int:
    """Count the accounts that exist and have not completed."""
    return sum(queries.state_of(txn, id) not in (None, "completed") for id in history.keys)


def read_accounts(txn: ReadTxn, history: AccountHistory) -> list[FinalAccount]:
    """Return the accounts that were started. All of them must have completed."""
    accounts = []
    for id, key in history.keys.items():
        if queries.state_of(txn, id) is not None:
            task = queries.get_task(txn, id, RESULT_PART)
            ledger = json.loads(task["result"] or b"[]")
            accounts.append(FinalAccount(id, key, task["fence"] or 0, ledger, list(_unread(txn, id))))
    return accounts


def _unread(txn: ReadTxn, id: bytes) -> Iterator[str]:
    number = 0
    while (message := mailbox.peek(txn, id, SIGNAL_NAME, number)) is not None:
        number = message.number
        yield message.data.decode()
