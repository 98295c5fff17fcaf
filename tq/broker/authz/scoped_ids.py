"""Ids, idempotency keys and unique keys, as seen by an API key that is bound to queues.

These names are shared by all queues, so a request can collide with a task in a hidden queue. The caller then learns
only that the name is taken. The state machine does not know the caller, so this module rejects requests that would
reach a hidden task and removes such tasks from responses.

A tombstone does not record its queue. A purged task therefore counts as hidden, unless its content hash matches a task
in the request, which proves that it was in the same queue.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache
from typing import Any

from tq.broker.authz.queue_filter import Items, find_hidden_tasks, is_task_visible
from tq.broker.core.requester import Requester
from tq.errors import Conflict, NotFound, TqError, to_wire
from tq.model import task_spec
from tq.model.enums import SubmitOutcome
from tq.statemachine.tasks.retention import content_hash
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn


def name_conflict() -> Conflict:
    return Conflict(
        "this task ID, idempotency key or unique key is already used by another task. Choose a different one"
    )


def is_hidden_id(txn: ReadTxn, asker: Requester, id: bytes) -> bool:
    """Return whether a task or group with this id exists in a hidden queue."""
    if asker.principal.queues.is_unrestricted:
        return False
    queues = queries.queues_of(txn, id)
    return queues is not None and bool(asker.principal.queues.find_hidden(queues))


def find_conflicting_specs(txn: ReadTxn, asker: Requester, specs: Sequence[bytes], now_ms: int) -> dict[int, TqError]:
    """Return errors, by position, for the tasks whose id or unique key belongs to a hidden task.

    Filtering the response is not enough. The state machine treats such a task as a duplicate, so its dependents in the
    same request would depend on the hidden task and receive its result.
    """
    return {
        place: name_conflict()
        for place, task in _parse_valid(specs)
        if is_hidden_id(txn, asker, queries.unique_holder(txn, task, now_ms) or task.id)
    }


def find_orphans(
    txn: ReadTxn, asker: Requester, specs: Sequence[bytes], refused: Collection[int]
) -> dict[int, TqError]:
    """Return errors, by position, for the tasks that depend directly or indirectly on a refused task of the request.

    Refused tasks do not enter the log, so the state machine would look up their ids among the tasks of all queues.
    """
    tasks = dict(_parse_valid(specs))
    dependents: dict[bytes, list[int]] = {}
    for place, task in tasks.items():
        for parent, _on in task.depends_on:
            dependents.setdefault(parent, []).append(place)
    found: dict[int, TqError] = {}
    left = [tasks[place].id for place in refused if place in tasks]
    while left:
        parent = left.pop()
        error = find_hidden_tasks(txn, asker, [parent]).get(0)
        for place in dependents.pop(parent, ()):
            if error is not None and place not in refused and place not in found:
                found[place] = error
                left.append(tasks[place].id)
    return found


def make_submit_filter(txn: ReadTxn, asker: Requester, specs: Sequence[bytes]) -> Callable[[Items], Items]:
    """Return a function that removes hidden tasks and groups from the items of the response to a submission."""

    @cache
    def contents() -> frozenset[bytes]:
        return frozenset([content_hash(task) for _place, task in _parse_valid(specs)])

    def shown(item: Any) -> Any:
        if item == 0:
            return item
        outcome, _state, id, error = item
        if id is None:
            # The error for a group whose id or member was purged is the only one that reports a purge.
            is_hidden = error is not None and error[0] == Conflict.code and error[1].endswith("was purged")
        elif outcome == SubmitOutcome.CREATED or is_task_visible(txn, asker, id):
            is_hidden = False
        elif outcome == SubmitOutcome.DUPLICATE and (content := queries.purged_content(txn, id)) is not None:
            # The purged task may be the caller's own, so the submission must remain a duplicate.
            return item if content in contents() else [outcome, None, None, None]
        else:
            is_hidden = True
        return [int(SubmitOutcome.CONFLICT), None, None, to_wire(name_conflict())] if is_hidden else item

    return lambda items: [shown(item) for item in items]


def redact_settle_error(txn: ReadTxn, asker: Requester, promise: task_spec.Spec, error: TqError) -> TqError:
    """Return the error that the caller may see after it failed to complete the promise that it described."""
    if asker.principal.queues.is_unrestricted or is_task_visible(txn, asker, promise.id):
        return error
    if isinstance(error, NotFound) and queries.purged_content(txn, promise.id) == content_hash(promise):
        return error
    return name_conflict() if isinstance(error, (Conflict, NotFound)) else error


def _parse_valid(specs: Sequence[bytes]) -> Iterator[tuple[int, task_spec.Spec]]:
    for place, raw in enumerate(specs):
        try:
            yield place, task_spec.parse(raw)
        except TqError:
            continue  # The state machine reports what is wrong with it.
