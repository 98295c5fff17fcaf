"""Recognizes a database commit on a call stack, which costs nothing until a thread has to be interrupted."""

from __future__ import annotations

from types import FrameType

from tq.runtime.frames import frames_from, module_of, thread_frame


def is_committing(thread_id: int) -> bool:
    """Return whether the thread is committing a Django or SQLAlchemy transaction, or running its commit hooks."""
    return any(map(is_commit, frames_from(thread_frame(thread_id))))


def is_commit(frame: FrameType) -> bool:
    """Return whether the frame belongs to a public method that commits a transaction and then runs its hooks."""
    name = module_of(frame), frame.f_code.co_qualname
    if name == ("django.db.transaction", "Atomic.__exit__"):
        return frame.f_locals.get("exc_type") is None
    return name == ("sqlalchemy.orm.session", "SessionTransaction.commit")
