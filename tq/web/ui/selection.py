"""Retries or cancels the tasks that the user has selected in the task list, and describes the outcome."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final
from uuid import UUID

import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import Changed, TaskInfo
from tq.errors import InvalidRequest, NotFound
from tq.model.enums import NO_PARTS
from tq.util.quantities import pluralize
from tq.web.api import tasks
from tq.web.overview import gather
from tq.web.ui.previews import add_details

SELECTED_MAX: Final = 100
"""The most tasks in one selection. Their IDs are part of the confirmation page's URL, whose length proxies limit."""
FAILURES_SHOWN: Final = 2


@attrs.frozen
class SelectionAction:
    """An action on selected tasks.

    Attributes:
        name: The verb, as in the URL and the CLI command.
        past_participle: The verb as in "the task was retried".
        operation: The API operation that does the same to one task, and whose permission the visitor needs.
        states: The states of the tasks to which the action applies.
        effect: A description for the confirmation page.
    """

    name: str
    past_participle: str
    operation: str
    states: tuple[str, ...]
    effect: str


RETRY: Final = SelectionAction(
    "retry",
    "retried",
    "retry_task",
    ("dead", "cancelled", "expired", "skipped"),
    "The tasks will run again, with their attempt counts reset. They will not wait for their original delay or "
    "start time.",
)
CANCEL: Final = SelectionAction(
    "cancel",
    "cancelled",
    "cancel_task",
    ("pending", "running", "scheduled", "waiting"),
    "Running tasks will be asked to stop, and durable tasks will clean up. All others will be cancelled immediately.",
)
ACTIONS: Final = {action.name: action for action in (RETRY, CANCEL)}


@attrs.frozen
class Preview:
    """The selected tasks that an action would change, those in other states, and the number that were not found."""

    eligible: list[TaskInfo]
    ineligible: list[TaskInfo]
    missing_count: int


@attrs.frozen
class Outcome:
    """The message that describes what an action did. ``has_failures`` is true if it left any task unchanged."""

    message: str
    has_failures: bool


def parse_ids(values: Iterable[str]) -> list[str]:
    """Return the distinct task IDs in form values, each of which holds one ID or several separated by spaces.

    Raises:
        InvalidRequest: An ID is malformed, or there are more than ``SELECTED_MAX``.
    """
    texts = [text for value in values for text in value.split()]
    if len(texts) > SELECTED_MAX:
        raise InvalidRequest(
            f"{len(texts):,} tasks are selected, but the limit is {SELECTED_MAX}. Select fewer tasks, or filter the "
            "list and act on all matching tasks"
        )
    return list(dict.fromkeys(str(UUID(tasks.UUID.validate("id", text))) for text in texts))


async def load_preview(client: AsyncClient, action: SelectionAction, ids: Sequence[str]) -> Preview:
    """Fetch the current state of the selected tasks, which may have changed since they were listed."""

    async def fetch(id: str) -> TaskInfo | None:
        try:
            return await client.get(id, parts=NO_PARTS)
        except NotFound:  # The task was purged, or belongs to a queue that the API key may not see.
            return None

    found = [task for task in await gather(*[partial(fetch, id) for id in ids]) if task is not None]
    found = await add_details(client, found)
    return Preview(
        eligible=[task for task in found if task.state in action.states],
        ineligible=[task for task in found if task.state not in action.states],
        missing_count=len(ids) - len(found),
    )


async def apply_action(client: AsyncClient, action: SelectionAction, ids: Sequence[str]) -> Outcome:
    """Retry or cancel the tasks in one request. A task that the brokers reject does not affect the others."""
    changes = await (client.retry_many(ids) if action is RETRY else client.cancel_many(ids))
    return describe_changes(action, changes)


def describe_changes(action: SelectionAction, changes: Sequence[Changed]) -> Outcome:
    """Summarize the outcomes for the selected tasks, with the reasons for the first few that were not changed."""
    failures = [f"Task {change.id}: {reason}." for change in changes if (reason := _find_failure(action, change))]
    stopping_count = sum(change.state == "cancelling" for change in changes)
    changed_count = len(changes) - len(failures) - stopping_count
    sentences = []
    if changed_count:
        sentences.append(f"{action.past_participle.capitalize()} {pluralize(changed_count, 'task')}.")
    if stopping_count:
        sentences.append(f"Asked {pluralize(stopping_count, 'running task')} to stop.")
    if shared_count := sum(change.has_shared_key for change in changes):
        sentences.append(f"{pluralize(shared_count, 'task')} will run alongside another with the same unique key.")
    if failures:
        sentences.append(f"{pluralize(len(failures), 'task')} could not be {action.past_participle}.")
    return Outcome(" ".join(sentences + failures[:FAILURES_SHOWN]), has_failures=bool(failures))


def _find_failure(action: SelectionAction, change: Changed) -> str | None:
    """Return why the action did not change a task, or None if it did."""
    if change.error is not None:
        return change.error.message.removesuffix(".")
    # The brokers do not reject the cancellation of a finished task. They report its final state.
    if action is CANCEL and change.state not in ("cancelled", "cancelling"):
        return f"it is already {change.state}"
    return None
