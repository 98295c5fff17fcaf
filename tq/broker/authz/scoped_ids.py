"""Handles collisions of task IDs, idempotency keys and unique keys for API keys that are restricted to some queues.

These names are shared by all queues, so a request can collide with a task in a hidden queue. The caller then learns
only that the name is taken. The state machine does not know the caller, so this module rejects requests that would
reach a hidden task and removes such tasks from responses.

A tombstone from before log format 6 does not record its queue. Its task therefore counts as hidden, unless its content
hash matches a task in the request, which proves that it was in the same queue.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from typing import Any

from tq.broker.authz.queue_filter import Items, find_hidden_tasks, is_task_visible, is_tombstone_visible
from tq.broker.core.requester import Requester
from tq.errors import Conflict, NotFound, TqError, from_wire, to_wire
from tq.model import task_spec
from tq.model.enums import SubmitOutcome
from tq.statemachine.tasks import tombstones
from tq.statemachine.tasks.retention import content_hash
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn


def _is_conflict_with_purged(error: TqError) -> bool:
    return isinstance(error, Conflict) and bool(error.detail.get("purged"))


def name_conflict() -> Conflict:
    """Build the error for a name that a hidden task uses. It reveals nothing else about that task."""
    return Conflict(
        "this task ID, idempotency key or unique key is already used by another task. Choose a different one"
    )


def is_hidden_id(txn: ReadTxn, requester: Requester, id: bytes) -> bool:
    """Return whether a task or group with this ID exists in a queue that the caller's API key may not see."""
    if requester.principal.queues.is_unrestricted:
        return False
    queues = queries.queues_of(txn, id)
    return queues is not None and bool(requester.principal.queues.find_hidden(queues))


def find_conflicting_specs(
    txn: ReadTxn, requester: Requester, tasks: Mapping[int, task_spec.Spec], now_ms: int
) -> dict[int, TqError]:
    """Return errors, by position, for the submitted tasks whose ID or unique key belongs to a hidden task.

    A task is hidden if it is in a queue that the caller's API key may not see. Removing it from the response is not
    enough. The state machine treats the submitted task as a duplicate of the hidden one, so its dependents in the same
    request would depend on the hidden task and receive its result.
    """
    return {
        position: name_conflict()
        for position, task in tasks.items()
        if is_hidden_id(txn, requester, queries.unique_holder(txn, task, now_ms) or task.id)
    }


def find_orphans(
    txn: ReadTxn, requester: Requester, specs: Sequence[bytes], rejected: Collection[int]
) -> dict[int, TqError]:
    """Return errors, by position, for the submitted tasks that depend directly or indirectly on a rejected task.

    ``rejected`` holds the positions of the rejected tasks, which are removed from the submission. Their dependents
    would still refer to their IDs. The state machine looks an ID up in all queues, so it could link a dependent to a
    task that the caller's API key may not see. The dependents are therefore rejected too.
    """
    tasks = task_spec.parse_valid(specs)
    dependents: dict[bytes, list[int]] = {}
    for position, task in tasks.items():
        for parent, _on in task.depends_on:
            dependents.setdefault(parent, []).append(position)
    errors: dict[int, TqError] = {}
    unvisited = [tasks[position].id for position in rejected if position in tasks]
    while unvisited:
        parent = unvisited.pop()
        # The result is a "not found" error for the parent's ID, or None if a task with that ID already exists and the
        # caller may see it. The dependents may then depend on that task.
        error = next(iter(find_hidden_tasks(txn, requester, [parent]).values()), None)
        for position in dependents.pop(parent, ()):
            if error is not None and position not in rejected and position not in errors:
                errors[position] = error
                unvisited.append(tasks[position].id)
    return errors


def make_submit_filter(
    txn: ReadTxn, requester: Requester, specs: Sequence[bytes], planned_ids: Collection[bytes] = ()
) -> Callable[[Items], Items]:
    """Return a function that removes hidden tasks and groups from the items of the response to a submission.

    ``planned_ids`` are those of a plan's request, to which its duplicates can refer although they do not exist yet.
    """

    @cache
    def content_hashes() -> frozenset[bytes]:
        return frozenset(map(content_hash, task_spec.parse_valid(specs).values()))

    def filter_item(item: Any) -> Any:
        """Return a result, or a generic conflict if the result would reveal a hidden task.

        A result is ``[outcome, state, id, error]``, or the short form 0, which contains nothing to hide.
        """
        if item == 0:
            return item
        outcome, _state, id, error = item
        if id is None:
            # The item was rejected. An error that mentions a purge would reveal that the ID was in use, perhaps in a
            # hidden queue.
            is_hidden = error is not None and _is_conflict_with_purged(from_wire(error))
        elif (
            outcome == SubmitOutcome.CREATED
            or is_task_visible(txn, requester, id)
            or (id in planned_ids and queries.queues_of(txn, id) is None and tombstones.find(txn, id) is None)
        ):
            is_hidden = False
        elif (tombstone := tombstones.find(txn, id)) is not None and tombstone.queues is not None:
            is_hidden = not is_tombstone_visible(txn, requester, id)
        elif outcome == SubmitOutcome.DUPLICATE and tombstone is not None:
            # The submission duplicates a purged task whose queue is not known, so "duplicate" is reported in any case.
            # The state and ID are included only if the purged task's content hash matches a task in this request,
            # because that proves that the purged task was in one of the caller's queues.
            return item if tombstone.content in content_hashes() else [outcome, None, None, None]
        else:
            is_hidden = True
        return [int(SubmitOutcome.CONFLICT), None, None, to_wire(name_conflict())] if is_hidden else item

    return lambda items: [filter_item(item) for item in items]


def redact_settle_error(txn: ReadTxn, requester: Requester, promise: task_spec.Spec, error: TqError) -> TqError:
    """Return the error for a caller that failed to complete a promise, without revealing a hidden task.

    NotFound is kept if the ID belongs to a purged task with exactly the content of ``promise``. The content includes
    the queue, so that task was in the caller's own queue.
    """
    if requester.principal.queues.is_unrestricted or is_task_visible(txn, requester, promise.id):
        return error
    tombstone = tombstones.find(txn, promise.id)
    if isinstance(error, NotFound) and tombstone is not None and tombstone.has_content(content_hash(promise)):
        return error
    return name_conflict() if isinstance(error, (Conflict, NotFound)) else error
