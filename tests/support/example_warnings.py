"""Checks that the manual's examples, which readers copy, do not make tq warn about them.

Every warning fails unless it is listed here, so a new warning is checked against the manual without being registered.
"""

import logging
import re
from collections.abc import Iterable

LOG_FORMAT = "[%(levelname)s] %(message)s"
"""A format for the ``logging`` module that ``check_log`` can read."""
IN_MEMORY = "is in memory ("
"""A part of the warning about a queue on a tmpfs, which /tmp is on many systems."""

_WARNING = re.compile(r'\[warning *\]|"level": ?"warning"|^\.*tq: ', re.IGNORECASE)
_DEMONSTRATED = (
    "attempt failed",
    "task paused",
    "task lacks options that its code declares",
    "queue name may be misspelled",
    "a request failed with InvalidRequest",
)
"""The examples cause these warnings when they show a failure, an empty queue or a submission from the shell."""
_ENVIRONMENTAL = (
    "tq is still trying to reach a broker",
    "Start a worker with `tq worker MODULE`",
    "and will be retried. `tq status",
    "cannot reach a peer",
    "peer rejected",
    "client rejected",
    "leader failed to commit",
    "clock skew",
    "the open file limit",
    "the data directory",
    IN_MEMORY,
    "not connected",
    "broker is not responding",
    "heartbeat",
    "session lost",
    "could not close the session",
    "slow to import",
    "blocking the event loop",
    "event loop is not responding",
    "schedule missed runs",
    "schedule skipped a run",
)
"""A busy machine, a temporary directory in memory, or a process that starts or stops, can cause these warnings."""


def check_log(text: str) -> None:
    """Fail if a log has an unexpected warning, which is recognized by its level or by the prefix ``tq:``."""
    _check([line for line in text.splitlines() if _WARNING.search(line)])


def check_records(records: Iterable[logging.LogRecord]) -> None:
    """Fail if an example that ran in this process has logged an unexpected warning."""
    _check([record.getMessage() for record in records if record.levelno == logging.WARNING])


def check_script(stderr: str) -> None:
    """Fail if a script has warned. Without a logging configuration, a warning is a plain line on standard error."""
    _check([line for line in stderr.splitlines() if line.strip()])


def _check(lines: list[str]) -> None:
    unexpected = [line for line in lines if not any(text in line for text in (*_DEMONSTRATED, *_ENVIRONMENTAL))]
    assert not unexpected, "an example of the manual causes warnings:\n" + "\n".join(unexpected)
