"""Names that earlier releases exposed on ``Context`` and in ``tq.worker.context``.

They were never documented, and tq no longer uses them. Each one forwards to its current name.
"""

from __future__ import annotations

from typing import Any, Protocol, cast

from tq._compat import renamed_attribute
from tq.worker.attempts.state import AttemptState
from tq.worker.attempts.state import Channel as CurrentChannel


class _CurrentNames(Protocol):
    def add_early_submission(self, submission: Any) -> None: ...

    def ensure_step_log(self) -> object: ...
    def take_early_submissions(self) -> object: ...
    def use_cancel_event(self, event: object) -> None: ...


class OldContextNames:
    __slots__ = ()

    aside = renamed_attribute("aside", "side_state")
    logged = renamed_attribute("logged", "log_capture")
    gives_up = renamed_attribute("gives_up", "give_up_on")
    memory = renamed_attribute("memory", "step_log")
    submitted = renamed_attribute("submitted", "early_submissions")
    teller = renamed_attribute("teller", "stream_publisher")
    undone = renamed_attribute("undone", "compensated_steps")
    waits = renamed_attribute("waits", "task_waits")
    word = renamed_attribute("word", "latest_progress")

    def remembering(self: _CurrentNames) -> Any:
        return self.ensure_step_log()

    def has_submitted(self: _CurrentNames, noted: Any) -> None:
        self.add_early_submission(noted)

    def take_submitted(self: _CurrentNames) -> Any:
        return self.take_early_submissions()

    def wait_by(self: _CurrentNames, event: Any) -> None:
        self.use_cancel_event(event)


class Channel(Protocol):
    """A mixin that adds the old method names to an implementation of the current ``Channel``."""

    patience_ms: Any = renamed_attribute("patience_ms", "suspend_after_ms")
    remembers: Any = renamed_attribute("remembers", "supports_steps")

    def now_ms(self) -> int: ...

    def tell(self, context: AttemptState) -> None:
        cast("CurrentChannel", self).report_progress(context)

    def save(self, context: AttemptState, number: int, data: bytes | None, done: Any) -> None:
        cast("CurrentChannel", self).save_checkpoint(context, number, data, done)

    def more(self, context: AttemptState, number: int, cursor: bytes, got: Any, is_memory: bool = False) -> None:
        cast("CurrentChannel", self).fetch_page(context, number, cursor, got, is_memory)

    def remember(self, context: AttemptState, number: int, rows: list[Any], done: Any) -> None:
        cast("CurrentChannel", self).append_steps(context, number, rows, done)

    def put_aside(self, context: AttemptState) -> None:
        cast("CurrentChannel", self).suspend(context)
