"""The task list's state filters with their counts, and the values that its filter fields suggest."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import anyio
import attrs

from tq import limits
from tq.client.async_client import AsyncClient
from tq.client.models import QueueInfo
from tq.model.enums import Feature
from tq.web.api.tasks import LIST_TIMEOUT_MARGIN_S
from tq.web.overview import LEADER_TIMEOUT_S, fetch_or_none, gather
from tq.web.request_context import RequestContext
from tq.web.ui.parameters import to_query

STATES_SHOWN: Final = (
    "pending",
    "running",
    "scheduled",
    "waiting",
    "completed",
    "dead",
    "cancelled",
    "expired",
    "skipped",
)
COUNTED_PARAMETERS: Final = ("state", "queue", "owner", "oldest_first")
"""The query parameters that leave the counts exact."""
OWNER_SCAN_S: Final = 1.0
"""How long a page spends on counting an owner's tasks, for which the brokers have no counters."""
COMPLETIONS_MAX: Final = 500
"""The most values that one filter field suggests."""


@attrs.frozen
class StateFilter:
    """A link that filters the task list by state. ``count`` is None if the counts are unavailable."""

    name: str
    query: str
    is_selected: bool
    count: int | None


@attrs.frozen
class Counts:
    """The number of tasks in each state. They are lower bounds if ``is_partial`` is set."""

    by_state: Mapping[str, int]
    is_partial: bool = False


async def fetch_counts(context: RequestContext, owner: str | None, queue: str | None) -> Counts | None:
    """Count the tasks of an owner and a queue, either of which is optional. Return None if that fails."""
    if owner is not None:
        return await fetch_or_none(_count_owned(context.client, owner, queue))
    queues = await context.cache.get_or_fetch(
        "queues", lambda: fetch_or_none(context.client.queues(timeout=LEADER_TIMEOUT_S))
    )
    if queues is None:
        return None
    matching = [each for each in queues if queue in (None, each.name)]
    return Counts({state: sum(_count_tasks(each, state) for each in matching) for state in STATES_SHOWN})


async def _count_owned(client: AsyncClient, owner: str, queue: str | None) -> Counts:
    counts, cursor, deadline = Counter(dict.fromkeys(STATES_SHOWN, 0)), None, anyio.current_time() + OWNER_SCAN_S
    while True:
        page = await client.list(
            owner=owner,
            queue=queue,
            limit=limits.LIST_TASKS_MAX,
            cursor=cursor,
            timeout=OWNER_SCAN_S + LIST_TIMEOUT_MARGIN_S,
        )
        counts.update(task.state for task in page.tasks)
        if (cursor := page.cursor) is None or anyio.current_time() >= deadline:
            return Counts(counts, is_partial=cursor is not None)


def build_state_filters(parameters: Mapping[str, Sequence[str]], totals: Counts | None) -> list[StateFilter]:
    """Return a link for all states and one for each state. Each link keeps the list's other ``parameters``."""
    counts = {} if totals is None else {**totals.by_state, "all": sum(totals.by_state.values())}
    others = {name: value for name, value in parameters.items() if name != "state"}
    selected = parameters.get("state", ())
    return [
        StateFilter("all", to_query(others), not selected, counts.get("all")),
        *[
            StateFilter(state, to_query({"state": [state], **others}), state in selected, counts.get(state))
            for state in STATES_SHOWN
        ],
    ]


def _count_tasks(queue: QueueInfo, state: str) -> int:
    """Return a queue's number of tasks in ``state``. Pending tasks are counted by priority, so their total is used."""
    return queue.pending_total if state == "pending" else int(getattr(queue, state))


def are_counts_exact(parameters: Mapping[str, object]) -> bool:
    """Return whether the state counts respect all the filters in ``parameters``."""
    return all(name in COUNTED_PARAMETERS for name in parameters)


async def fetch_completions(client: AsyncClient) -> dict[str, list[str]]:
    """Return the known values of each filter field, by the field's name, for suggestions while the user types."""
    queues, workers, failures, history = await gather(
        client.queues,
        lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
        lambda: fetch_or_none(client.failures(timeout=LEADER_TIMEOUT_S)),
        lambda: fetch_or_none(client.history(timeout=LEADER_TIMEOUT_S)),
    )
    workers, failures = workers or (), failures or ()
    types = {
        *[type_ for queue in queues for type_ in queue.ready_types],
        *[type_ for worker in workers for type_ in worker.types],
        *[group.type for group in failures],
        *[row.type for row in (() if history is None else history.run_times)],
    }
    values: dict[str, Iterable[str]] = {
        "type": types - set(Feature),  # A worker announces its optional features as task types.
        "queue": [queue.name for queue in queues],
        "error": [group.error for group in failures],
        "place": [group.place for group in failures if group.place],
        "worker": [worker.name for worker in workers],
    }
    return {field: sorted(set(known))[:COMPLETIONS_MAX] for field, known in values.items()}
