"""Whether any worker can claim from a lane."""

from collections.abc import Callable, Iterator
from typing import Final

import attrs

from tq.auth.permissions import QueueScope
from tq.model import cbor
from tq.model.batches import BatchRule
from tq.model.enums import Feature
from tq.statemachine.attempts.fallback import FallbackIndex
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.blockers.kinds import NoWorker, WorkerBlocker, WorkersDraining, WorkersOutdated
from tq.statemachine.queues.interning import find_name
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

LISTED_WORKERS_MAX: Final = 10
_SEARCHED_ROWS_MAX: Final = 100
_SAMPLED_ROWS_MAX: Final = 1_000


@attrs.frozen
class Workers:
    """The open worker sessions, which are read only when a task is checked.

    Sessions and an operator's drain requests are replicated. A worker that drains for another reason, such as SIGTERM,
    reports that in its heartbeats, so only the leader can supply ``reports_draining``.
    """

    _txn: ReadTxn
    _reports_draining: Callable[[bytes], bool] = lambda _session: False
    _declared_queue: Callable[[str], str | None] = lambda _type: None
    _fallbacks: FallbackIndex | None = None

    def find_blocker(self, queue: str, type_: str, features: list[Feature], lane: int) -> WorkerBlocker | None:
        """Return why no worker will claim a task that requires ``features``, or None if one will."""
        has_session = False
        draining: list[str] = []
        for session in _read_sessions(self._txn, queue, type_):
            if self._fallbacks is not None and not self._fallbacks.may_claim(session.id, queue, type_, lane):
                continue
            has_session = True
            if not session.features.issuperset(features):
                continue
            if not self._is_draining(session.id):
                return None
            draining.append(session.name)
        if draining:
            return WorkersDraining(sorted(draining)[:LISTED_WORKERS_MAX])
        declared_queue = self._declared_queue(type_)
        return (
            WorkersOutdated(features) if has_session else NoWorker(None if declared_queue == queue else declared_queue)
        )

    def is_reserved(self, queue: str, type_: str, lane: int) -> bool:
        """Return whether the tasks of an ordinary lane go to a fallback worker."""
        return self._fallbacks is not None and self._fallbacks.is_reserved(queue, type_, lane)

    def list_fallbacks(self, queue: str, type_: str) -> list[str]:
        """Return the names of the fallback workers that have this queue and task type."""
        return sorted([session.name for session in _read_sessions(self._txn, queue, type_) if session.is_fallback])

    def lack_type(self, queue: str, type_: str, scope: QueueScope) -> bool:
        """Return whether workers of the queues in ``scope`` are connected, but none runs this type from this queue."""
        if any(_read_sessions(self._txn, queue, type_)):
            return False
        rows = self._txn.scan(Table.SESSIONS, keys.LOWEST, None, _SEARCHED_ROWS_MAX)
        sessions = (Session(key, *cbor.loads(raw)) for key, raw in rows if not key[keys.SESSION_MARK])
        return any(name in scope for session in sessions for name in session.queues)

    def _is_draining(self, session: bytes) -> bool:
        is_requested = self._txn.get(Table.SESSIONS, keys.drain_request(session)) is not None
        return is_requested or self._reports_draining(session)


def find_same_function(txn: ReadTxn, queue: str, type_: str) -> str | None:
    """Return a task type of the queue's workers that differs from ``type_`` only in its module, or None."""
    module, _, function = type_.rpartition(".")
    for key, raw in txn.scan(Table.SESSIONS, keys.LOWEST, None, _SEARCHED_ROWS_MAX) if module else ():
        if not key[keys.SESSION_MARK] and queue in (session := Session(key, *cbor.loads(raw))).queues:
            for name in session.types:
                if name != type_ and name.endswith(f".{function}"):
                    return name
    return None


def find_queue_sessions(txn: ReadTxn, queue: int) -> Iterator[bytes]:
    """Yield the IDs of some sessions that probably serve a queue. Searching the raw bytes avoids decoding them."""
    name = cbor.dumps(find_name(txn, keys.KIND_QUEUE, queue))
    for key, raw in txn.scan(Table.SESSIONS, keys.LOWEST, None, _SAMPLED_ROWS_MAX):
        if not key[keys.SESSION_MARK] and name in raw:
            yield key


def find_batch_rules(txn: ReadTxn, queue: str, type_: str, features: list[Feature]) -> set[BatchRule | None]:
    """Return the rules of the sessions that can run a task. None stands for a session that takes single tasks."""
    sessions = _read_sessions(txn, queue, type_)
    return {
        session.batches.get(type_)
        for session in sessions
        if session.features.issuperset(features) and not session.is_fallback
    }


def _read_sessions(txn: ReadTxn, queue: str, type_: str) -> Iterator[Session]:
    queue_bytes, type_bytes = cbor.dumps(queue), cbor.dumps(type_)
    for key, raw in scan(txn, Table.SESSIONS):
        # Searching the raw bytes avoids decoding most sessions.
        if not key[keys.SESSION_MARK] and type_bytes in raw and queue_bytes in raw:
            session = Session(key, *cbor.loads(raw))
            if queue in session.queues and type_ in session.types:
                yield session
