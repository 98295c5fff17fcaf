"""The warning about a module that submits tasks whenever a worker's child process imports it."""

from __future__ import annotations

from tq.util.app_loading import CHILD_LOADING_MODULE
from tq.util.submission_log import get_submission_logger


def warn_if_child_is_loading() -> None:
    """Check a submission. The child warns only once."""
    if (module := CHILD_LOADING_MODULE.get()) is not None:
        CHILD_LOADING_MODULE.set(None)
        get_submission_logger("tq.client").warning(
            "tq: a task was submitted while a child process was importing %s, so every new child process submits it "
            'again. Put that code under `if __name__ == "__main__":`.',
            module,
        )
