"""Warnings about an application's code, which are logged only once for each subject."""

from collections.abc import Hashable
from typing import Final

from tq.util.submission_log import get_submission_logger

SUBJECTS_MAX: Final = 1_000  # An application can create classes at run time.


class OnceLogger:
    """Logs one kind of warning to the logger ``name``."""

    def __init__(self, name: str = "tq.app") -> None:
        self._name = name
        self._reported: set[Hashable] = set()

    def warn(self, subject: Hashable, message: str, *args: object) -> None:
        if subject not in self._reported and len(self._reported) < SUBJECTS_MAX:
            self._reported.add(subject)  # This comes first, because a log handler may run the caller again.
            get_submission_logger(self._name).warning(message, *args)
