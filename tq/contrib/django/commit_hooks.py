"""Commit hooks that follow every kind of Django transaction.

Django's own hooks survive ``savepoint_rollback``, cannot be registered while autocommit is off, and have no counterpart
for a rollback. Django sends no signal for these events either, so this module wraps the connection's methods.
"""

import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

import attrs
from django.db import DEFAULT_DB_ALIAS
lazy from django.db.backends.base.base import BaseDatabaseWrapper as Connection

from tq.util.submission_log import get_submission_logger

Action = Callable[[], None]

IS_IN_HOOK: Final = ContextVar("tq_is_in_commit_hook", default=False)
"""Whether the caller is an ``on_commit`` callback, whose data has already been committed."""
_ATTRIBUTE: Final = "tq_transaction"  # Hooks refer to their connection, so a weak dictionary would keep it alive.


def after_commit(
    connections: Sequence[Any], action: Action, *, robust: bool = True, undo: Action | None = None
) -> None:
    """Call ``action`` when the open transactions of these connections have committed.

    If another transaction rolls back before the first one has ended, ``undo`` is called instead. Two databases cannot
    commit atomically, so a later rollback must not lose a task whose data the default database has committed. Unless
    ``undo`` shows that the task is a row, which a relay would send, that commit therefore calls ``action`` immediately.
    """
    first, *others = map(get_transaction, connections)
    hook = action
    if others and (undo is not None or first.connection.alias != DEFAULT_DB_ALIAS):

        @wraps(action)
        def hook() -> None:
            if still_open := [other.connection for other in others if other.is_open]:
                after_commit(still_open, action, robust=robust)
            else:
                action()

    def withdraw() -> None:
        if first.is_open and first.discard(hook) and undo is not None:
            undo()

    first.on_commit(hook, robust=robust)
    for other in others:
        other.on_rollback(withdraw)


def get_transaction(connection: Any) -> Transaction:
    """Return the record of the transaction that the connection is in."""
    transaction: Transaction | None = vars(connection).get(_ATTRIBUTE)
    if transaction is None:
        watch_transactions()
        transaction = vars(connection)[_ATTRIBUTE] = Transaction(connection)
    return transaction


@attrs.define(eq=False)
class Transaction:
    """tq's hooks in one open transaction.

    Attributes:
        can_write: Whether the transaction accepts outbox rows, or None before the first attempt.
    """

    connection: Any
    is_open: bool = True
    can_write: bool | None = None
    _hooks: dict[Action, bool] = attrs.Factory(dict)  # With their `robust` flags.
    _history: list[Action] = attrs.Factory(list)  # The hooks and the actions for a rollback, in their order.
    _savepoints: dict[str, int] = attrs.Factory(dict)  # The length of the history at the creation of each.
    _withdrawals: set[Action] = attrs.Factory(set)
    _report_abandonment: weakref.finalize[..., Transaction] | None = None  # Set only in a manual transaction.

    def on_commit(self, hook: Action, *, robust: bool) -> None:
        connection = self.connection
        if connection.in_atomic_block and connection.commit_on_exit:
            connection.on_commit(hook, robust=robust)
        elif self._report_abandonment is None:
            self._report_abandonment = weakref.finalize(self, _log_abandonment, connection.alias)
        self._hooks[hook] = robust
        self._history.append(hook)

    def on_rollback(self, action: Action) -> None:
        """Call ``action`` if the transaction rolls back, also to a savepoint that exists now."""
        self._withdrawals.add(action)
        self._history.append(action)

    def discard(self, hook: Action) -> bool:
        """Remove a commit hook, and return whether it was still registered."""
        if self._hooks.pop(hook, None) is None:
            return False
        registered = self.connection.run_on_commit
        for index in reversed(range(len(registered))):  # A rollback discards the newest hooks first.
            if registered[index][1] is hook:
                del registered[index]
                break
        return True

    def note_savepoint(self, name: str) -> None:
        self._savepoints[name] = len(self._history)

    def roll_back(self, savepoint: str | None = None) -> None:
        kept = 0 if savepoint is None else self._savepoints.get(savepoint, 0)  # An unknown one precedes this record.
        undone, self._history[kept:] = self._history[kept:], []
        if dropped := {id(hook) for hook in undone if self._hooks.pop(hook, None) is not None}:
            connection = self.connection
            connection.run_on_commit = [entry for entry in connection.run_on_commit if id(entry[1]) not in dropped]
        for action in reversed(undone):
            if action in self._withdrawals:
                self._withdrawals.remove(action)
                action()

    def end(self, *, is_committed: bool, is_abandoned: bool = False) -> None:
        del vars(self.connection)[_ATTRIBUTE]
        self.is_open = False
        manual_hooks = {} if self._report_abandonment is None else dict(self._hooks)
        if self._report_abandonment is not None:
            self._report_abandonment.detach()
        self._hooks.clear()
        if not is_committed:
            self.roll_back()
        self._history.clear()
        if manual_hooks and is_committed:
            _run_in_autocommit(self.connection, manual_hooks)
        elif manual_hooks and is_abandoned:
            _log_abandonment(self.connection.alias)


def _run_in_autocommit(connection: Any, hooks: dict[Action, bool]) -> None:
    """Run the hooks of a manual transaction like those of ``atomic``, so that their queries begin no other one."""
    was_on, postponed = connection.autocommit, connection.run_on_commit
    connection.run_on_commit = [(set(), hook, robust) for hook, robust in hooks.items()]
    connection.run_commit_hooks_on_set_autocommit_on = True
    try:
        connection.set_autocommit(True)
    finally:
        connection.run_on_commit, connection.run_commit_hooks_on_set_autocommit_on = postponed, True
        connection.set_autocommit(was_on)


def _log_abandonment(alias: str) -> None:
    get_submission_logger("tq.contrib.django").error(
        "tq: the tasks of a transaction were discarded, because database %r has autocommit turned off, and its "
        "connection has ended without a commit. Call `transaction.commit()` after submitting a task.",
        alias,
    )


# ---- Django's methods ----


@cache
def watch_transactions() -> None:
    """Wrap the methods of Django's connections that end a transaction or a part of it, or that run its hooks."""

    def follow(name: str, react: Callable[..., object]) -> None:
        """After the method ``name``, call ``react`` with the transaction's record, the result and the arguments."""
        original = getattr(Connection, name)

        @wraps(original)
        def method(connection: Any, *args: Any, **kwargs: Any) -> Any:
            result = original(connection, *args, **kwargs)
            if (transaction := vars(connection).get(_ATTRIBUTE)) is not None:
                react(transaction, result, *args, *kwargs.values())
            return result

        setattr(Connection, name, method)

    follow("savepoint", Transaction.note_savepoint)
    follow("savepoint_rollback", _on_savepoint_rollback)
    follow("commit", lambda transaction, _: transaction.end(is_committed=True))
    follow("rollback", lambda transaction, _: transaction.end(is_committed=False))
    follow("set_autocommit", _on_autocommit)
    Connection.close = _ending_transaction(Connection.close)
    Connection.on_commit = _marking_hooks(Connection.on_commit)  # Outside a transaction, it calls the hook itself.
    Connection.run_and_clear_commit_hooks = _marking_hooks(Connection.run_and_clear_commit_hooks)


def _on_savepoint_rollback(transaction: Transaction, _result: None, name: str | None) -> None:
    if name is not None:  # Django returns None for a savepoint that it could not create, and ignores its rollback.
        transaction.roll_back(name)


def _on_autocommit(transaction: Transaction, *_: object) -> None:
    # SQLite and MySQL commit at this point. PostgreSQL has raised an error unless the transaction was empty.
    if transaction.connection.autocommit:
        transaction.end(is_committed=True)


def _ending_transaction(close: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(close)
    def method(connection: Any) -> None:
        try:
            close(connection)
        finally:  # Django discards a broken connection nevertheless.
            if (transaction := vars(connection).get(_ATTRIBUTE)) is not None:
                transaction.end(is_committed=False, is_abandoned=True)

    return method


def _marking_hooks[**P](original: Callable[P, None]) -> Callable[P, None]:
    @wraps(original)
    def method(*args: P.args, **kwargs: P.kwargs) -> None:
        token = IS_IN_HOOK.set(True)
        try:
            original(*args, **kwargs)
        finally:
            IS_IN_HOOK.reset(token)

    return method
