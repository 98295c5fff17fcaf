"""Finds the task types that keep crashing their workers, for ``tq doctor``."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from tq import limits
from tq.errors import PermissionDenied, TqError, Unsupported
from tq.util.quantities import pluralize
from tq.util.shell_quote import command as quote_command

if TYPE_CHECKING:
    from tq.client.sync_client import Client

CRASHES_MIN: Final = 2  # Any lost machine causes one crash.
LIST_TIMEOUT_S: Final = 3.0


def check_crashes(client: Client) -> list[str]:
    """Return advice for each type with such tasks. Only the oldest page of each state is searched."""
    counts: Counter[tuple[str, str]] = Counter()
    try:
        for state in ("running", "pending", "scheduled"):
            page = client.list(state=state, oldest_first=True, limit=limits.LIST_TASKS_MAX, timeout=LIST_TIMEOUT_S)
            counts.update((task.queue, task.type) for task in page.tasks if task.crashes >= CRASHES_MIN)
    except (PermissionDenied, Unsupported):
        return []
    except TqError as error:
        return [f"Crashes were not checked: {error.message}"]
    return [
        f"Workers were lost repeatedly while running {pluralize(count, 'unfinished task')} of type {type_}. If the "
        "worker's log shows that this type is the cause, cancel all of its tasks with "
        f"`{quote_command('tq cancel --queue {} --type {} --state live', queue, type_)}`"
        for (queue, type_), count in counts.most_common()
    ]
