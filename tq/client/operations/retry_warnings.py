"""Warns the caller of a retry about consequences that it may not intend."""

from typing import Final

from tq.util.quantities import pluralize
from tq.util.shell_quote import command
from tq.util.submission_log import get_submission_logger
from tq.util.suggested_commands import address_command
from tq.util.warn_once import OnceLogger

_EARLY_STARTS: Final = OnceLogger("tq.client")


def warn_shared_keys(count: int, address: str | None, example: str = "") -> None:
    """Log that ``count`` retried tasks now share their key. ``example`` is the ID of one of them, if it is known."""
    suggestion = (
        command("tq explain {}", example) if count == 1 and example else "tq list --state live --unique-key held"
    )
    get_submission_logger("tq.client").warning(
        "tq: retried %s whose unique key another unfinished task holds. Both tasks now run, and a signal to the key "
        "reaches only one. If that is not intended, cancel one of them. `%s` shows them.",
        pluralize(count, "task"),
        address_command(suggestion, address),
    )


def warn_never_due(count: int) -> None:
    """Log that the time limits of ``count`` selected tasks end during the retry's delay."""
    get_submission_logger("tq.client").warning(
        "tq: the retry does not run %s whose `expires_in` or `deadline` ends before the delay does. Retry such a task "
        "with a shorter delay. If it is scheduled, cancel it first.",
        pluralize(count, "task"),
    )


def warn_early_starts(*, is_by_filter: bool) -> None:
    """Log, once per process for each way to select tasks, that a retry has made scheduled tasks due early."""
    _EARLY_STARTS.warn(
        is_by_filter,
        "tq: a retry %s has made tasks due before their scheduled time, because it %s. To keep such tasks waiting, "
        "pass `delay` to the retry. This warning appears only once.",
        "by filter" if is_by_filter else "of a workflow, a group or several IDs",
        "ignores their `delay` and `not_before`" if is_by_filter else "does not keep their start times",
    )
