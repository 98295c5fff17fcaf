"""Submit a task when the transaction is committed, and never if it is rolled back."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, ParamSpec

from django.db import DEFAULT_DB_ALIAS, transaction

from tq.app.task import BoundTask
from tq.client.kept import keeping_in, outbox_here
from tq.contrib.django.outbox import TransactionOutbox, outbox_of_transaction

P = ParamSpec("P")


class OnCommit(Generic[P]):
    """Made by ``on_commit``."""

    def __init__(self, task: BoundTask[P, Any], using: str | None, *, robust: bool) -> None:
        self._task = task
        self._using = using
        self._robust = robust

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Submit this call when the transaction is committed, or now if there is none; never if it is rolled back.

        Arguments become bytes now: what the objects are by then does not matter, and what cannot be carried is refused
        here, where the transaction can still be rolled back.

        Raises InvalidRequest. What the submit raises after the commit is logged by Django, unless it is not ``robust``;
        it does not undo the commit. A process may also die in between. Where that matters switch on the outbox, the
        setting ``TQ_OUTBOX``: then the task is committed with the transaction.
        """
        spec = self._task.spec(*args, **kwargs)
        app = self._task.app

        after_commit(lambda: app.client.submit_spec(spec), self._using, robust=self._robust)


def on_commit(task: BoundTask[P, Any], using: str | None = None, *, robust: bool = True) -> OnCommit[P]:
    """``on_commit(task).submit(...)``, or with options ``on_commit(task.options(delay=60)).submit(...)``.

    Args:
        using: the database.
        robust: if the submit fails, what others have to do after the same commit is done all the same, and Django logs
            the error. False: it is raised, and theirs is dropped. Without a transaction it is raised in any case.

    Raises:
        TypeError: it is no task, but a function perhaps, as Django's ``transaction.on_commit`` takes it.
    """
    if not isinstance(task, BoundTask):
        raise TypeError(
            f"on_commit() takes a task, not {task!r}: write on_commit(task).submit(...), or use Django's "
            "transaction.on_commit for a function"
        )
    return OnCommit(task, using, robust=robust)


def after_commit(submit: Callable[[], Any], using: str | None = None, *, robust: bool = True) -> None:
    """Call ``submit`` so that its task exists only if the transaction of ``using`` commits.

    If the transaction has an outbox, ``submit`` runs now and writes a row. Without a transaction it also runs now, and
    its errors are raised because no other commit hook depends on it.
    """
    outbox = outbox_of(using)
    if outbox is not None:
        with keeping_in(outbox):
            submit()
        return
    has_others = transaction.get_connection(using).in_atomic_block
    transaction.on_commit(submit, using=using, robust=robust and has_others)


def outbox_of(using: str | None) -> TransactionOutbox | None:
    """Return the active outbox in the database ``using``, from an ``outbox()`` block or from ``TQ_OUTBOX``."""
    for outbox in (outbox_here(), outbox_of_transaction()):
        if isinstance(outbox, TransactionOutbox) and outbox.alias == (using or DEFAULT_DB_ALIAS):
            return outbox
    return None
