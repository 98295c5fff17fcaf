"""Reports the tasks that a SQLAlchemy session discards because they follow the last commit in an ``outbox()`` block.

The end of the block cannot show this, because another commit may follow. A block without a commit is not reported,
because closing the session is also the usual way to roll back a failed request.
"""

from __future__ import annotations

import sys
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from tq.contrib.outbox.inserts import is_instance, is_scoped_session
from tq.util.submission_log import get_recorded_logger

log: Final = get_recorded_logger("tq.client.outbox")
_WATCHES: Final[WeakKeyDictionary[Any, _Watch]] = WeakKeyDictionary()


def watch_block(connection: Any) -> None:
    """Start watching for a commit in a new block. A connection that is not a SQLAlchemy session is ignored."""
    session = _find_session(connection)
    if session in _WATCHES:
        _WATCHES[session].has_block_committed = False
    elif session is not None and not _has_listeners(session):
        _WATCHES[session] = _Watch(session)


def expect_commit(session: Any, result: Any, task_id: str) -> None:
    """Log a warning if the insert that has returned ``result`` follows a commit, and ``session`` then discards it."""
    from sqlalchemy.engine import Connection

    session, connection = _find_session(session), getattr(result, "connection", None)
    if session not in _WATCHES or not _WATCHES[session].has_block_committed:
        return
    # A mock or a subclass can return any result, and may already have committed.
    if isinstance(connection, Connection) and connection.in_transaction() and not _is_autocommit(connection):
        # A strong reference could keep an abandoned session alive through the connection's listeners.
        _WATCHES[session].uncommitted = ref(connection), task_id
        _WATCHES[session].is_in_savepoint = session.in_nested_transaction()


def expect_rollback(connection: Any) -> None:
    """Let a session discard its tasks without a warning. Any other kind of connection is ignored."""
    if (session := _find_session(connection)) in _WATCHES:
        _WATCHES[session].uncommitted = None


def _find_session(connection: Any) -> Any:
    """Return the ``Session`` behind ``connection``, or None. Mocks, proxies and unhashable sessions are ignored."""
    if is_scoped_session(connection):
        connection = connection() if connection.registry.has() else None
    session = getattr(connection, "sync_session", connection)
    if not is_instance(session, "sqlalchemy.orm.Session") or type(session) is not session.__class__:
        return None
    try:
        hash(session)
    except TypeError:
        return None
    return session


def _has_listeners(session: Any) -> bool:
    """Return whether the application may be handling one of the watch's events, to which a listener cannot be added."""
    events = session.dispatch
    return bool(events.after_commit or events.after_rollback or events.after_transaction_end)


class _Watch:
    """The listeners of one session. They last as long as the session, because an event cannot remove its listener."""

    def __init__(self, session: Any) -> None:
        from sqlalchemy import event

        self.has_block_committed = False
        self.uncommitted: tuple[ref[Any], str] | None = None  # The connection and the task ID of the latest write.
        self.is_in_savepoint = False  # Whether a savepoint enclosed that write.
        event.listen(session, "after_commit", self._on_commit)
        event.listen(session, "after_rollback", self._on_rollback)
        event.listen(session, "after_transaction_end", self._on_end)

    def _on_commit(self, session: Any) -> None:
        if not session.in_nested_transaction():
            self.uncommitted, self.has_block_committed = None, True

    def _on_rollback(self, session: Any) -> None:
        if self.is_in_savepoint or not session.in_nested_transaction():
            self.uncommitted = None

    def _on_end(self, _session: Any, transaction: Any) -> None:
        if self.uncommitted is None or transaction.parent is not None:
            return
        (connection, task_id), self.uncommitted = self.uncommitted, None
        # A connection that stays open belongs to the caller, who can still commit it.
        if getattr(connection(), "closed", True) and sys.exception() is None:
            log.warning(
                "tq: a SQLAlchemy session was closed without a commit, which discards task %s and any other tasks in "
                "its transaction. Commit after the last submission in the `outbox()` block, or submit outside the "
                "block. To discard tasks intentionally, call `rollback()`.",
                task_id,
            )


def _is_autocommit(connection: Any) -> bool:
    if connection.dialect.name == "sqlite":
        return not getattr(connection.connection.driver_connection, "in_transaction", True)
    return bool(getattr(connection.connection.dbapi_connection, "autocommit", False))
