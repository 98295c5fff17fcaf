"""Decides whether a failed attempt's traceback is logged, so that an outage does not repeat it for every retry."""

import re
from collections import OrderedDict
from typing import Final

from tq.model.views import AttemptError

REMEMBERED_MAX: Final = 10_000
_FRAME: Final = re.compile(r'^[ |]*File ".*", line \d+.*$', re.MULTILINE)
_WORD: Final = re.compile(r"\w+")
_MESSAGE_CHARS_MAX: Final = 200


class LoggedTracebacks:
    """The errors whose tracebacks this worker has logged."""

    def __init__(self) -> None:
        self._latest_by_task: OrderedDict[bytes, int] = OrderedDict()
        self._errors: OrderedDict[int, None] = OrderedDict()

    def should_log(self, id: bytes, attempt: int, failure: AttemptError, traceback: str) -> bool:
        """Note a task's failure, and return whether it is its first one or has another error than the previous one.

        If the previous attempt ran elsewhere, an error that this worker has logged for any task counts as unchanged.
        """
        # Words with digits, such as object addresses and request IDs, differ in every attempt.
        words = filter(str.isalpha, _WORD.findall(failure.message[:_MESSAGE_CHARS_MAX]))
        error = hash((failure.type, *words, *_FRAME.findall(traceback)))
        previous = self._latest_by_task.pop(id, error if error in self._errors else None)
        self._latest_by_task[id] = error
        self._errors[error] = None
        self._errors.move_to_end(error)
        for remembered in (self._latest_by_task, self._errors):
            if len(remembered) > REMEMBERED_MAX:
                remembered.popitem(last=False)
        return attempt <= 1 or error != previous
