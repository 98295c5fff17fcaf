"""Recognizes a database commit on a call stack, which costs nothing until a thread has to be interrupted."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from types import FrameType
from typing import Final

from tq.runtime.frames import frames_from, module_of, thread_frame

# The outbox has already stored its tasks, so they do not depend on this hook.
_OUTBOX_HOOK: Final = "tq.contrib.django.outbox.wake_relays"


def is_committing(thread_id: int) -> bool:
    """Return whether an interrupt could abort the hooks of a Django or SQLAlchemy commit in that thread.

    ``Stopped`` waits for such a commit, and the thread may run briefly after it.
    """
    return any(map(is_commit, frames_from(thread_frame(thread_id))))


def is_commit(frame: FrameType) -> bool:
    """Return whether the frame is running commit hooks, or is committing a transaction that has some.

    A savepoint or a flush does not count, because an interrupt there still rolls the transaction back.
    """
    # The frame keeps running, so a variable may not be set yet. Another version of the library may also lack it.
    with suppress(KeyError, AttributeError):
        match module_of(frame), frame.f_code.co_qualname:
            case "django.db.backends.base.base", "BaseDatabaseWrapper.run_and_clear_commit_hooks":
                return True
            case "django.db.transaction", "Atomic.__exit__":
                connection = frame.f_locals["connection"]
                if frame.f_locals["exc_type"] is None and not connection.in_atomic_block:
                    return _may_submit(entry[1] for entry in connection.run_on_commit)
            case "sqlalchemy.orm.session", "SessionTransaction.commit":
                transaction = frame.f_locals["self"]
                if transaction.parent is None and not transaction.is_active:  # It is active until it has flushed.
                    events = transaction.session.dispatch
                    return _may_submit([*events.after_commit, *events.after_transaction_end])
    return False


def _may_submit(hooks: Iterable[object]) -> bool:
    names = (f"{getattr(hook, '__module__', '')}.{getattr(hook, '__name__', '')}" for hook in hooks)
    return any(name != _OUTBOX_HOOK for name in names)
