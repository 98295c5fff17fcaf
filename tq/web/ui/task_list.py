"""The task list's state filters with their counts, and the values that its filter fields suggest."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import QueueInfo
from tq.model.enums import Feature
from tq.web.overview import LEADER_TIMEOUT_S, fetch_or_none, gather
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
COUNTED_PARAMETERS: Final = ("state", "queue", "oldest_first")
"""The query parameters that leave the counts exact. The brokers count tasks only by queue and state."""
COMPLETIONS_MAX: Final = 500
"""The most values that one filter field suggests."""


@attrs.frozen
class StateFilter:
    """A link that filters the task list by state. ``count`` is None if the counts are unavailable."""

    name: str
    query: str
    is_selected: bool
    count: int | None


def build_state_filters(
    parameters: Mapping[str, Sequence[str]], queues: Sequence[QueueInfo] | None
) -> list[StateFilter]:
    """Return a link for all states and one for each state. Each link keeps the list's other ``parameters``.

    The counts come from the counters of ``queues``, so their cost does not depend on the number of tasks. They respect
    the queue filter, but no other.
    """
    counts: dict[str, int] = {}
    if queues is not None:
        matching = [queue for queue in queues if queue.name in parameters.get("queue", [queue.name])]
        counts = {state: sum(_count_tasks(queue, state) for queue in matching) for state in STATES_SHOWN}
        counts["all"] = sum(counts.values())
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
