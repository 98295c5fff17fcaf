"""The hooks for SQLAlchemy, whose commit events may submit tasks."""

from contextlib import suppress
from types import FrameType
from typing import Final

from tq.runtime.frames import module_of, variables_of
from tq.util.libraries import LibraryHooks


class SqlAlchemyHooks(LibraryHooks):
    def is_commit(self, frame: FrameType) -> bool:
        if (module_of(frame), frame.f_code.co_qualname) != ("sqlalchemy.orm.session", "SessionTransaction.commit"):
            return False
        with suppress(KeyError, AttributeError):  # Another version of the library may lack these.
            transaction = variables_of(frame)["self"]
            if transaction.parent is None and not transaction.is_active:  # It is active until it has flushed.
                events = transaction.session.dispatch
                return bool([*events.after_commit, *events.after_transaction_end])
        return False


HOOKS: Final = SqlAlchemyHooks()
