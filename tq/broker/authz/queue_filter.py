"""Hides other queues from API keys that are restricted to some queues (``Principal.queues``).

A task in a hidden queue must be indistinguishable from one that does not exist. These functions remove hidden items
from a request before it is proposed, and insert "not found" results for them into the response. Lists are filtered
where they are built: in ``handlers/reads.py``, ``handlers/admin.py`` and ``replica/events.py``.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import Any

from tq.broker.core.principal import Principal
from tq.broker.core.requester import Requester
from tq.broker.leader.leases import LeaseTable
from tq.errors import InvalidRequest, NotFound, PermissionDenied, TqError
from tq.model import task_spec
from tq.model.enums import FAIL, FOLLOW, LIMITED, PROMISE_KEY_HEADER, WAIT
from tq.model.positions import ITEM_ID
from tq.model.reports import SETTLED_MARK, FailureBody, FollowBody, LimitedBody, WaitBody, stale_status
from tq.model.views import AttemptError, TaskView
from tq.protocol.access import restricted_names
from tq.statemachine import stored_text
from tq.statemachine.schedules.schedule_spec import NO_ID
from tq.statemachine.tasks import tombstones
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.views import queries
from tq.statemachine.workflows import delegation, plans, records
from tq.store.txn import ReadTxn

Items = list[Any]


def queue_denied_error(principal: Principal, queues: Sequence[str]) -> PermissionDenied:
    """Build the error for a request that names hidden queues. It does not reveal whether those queues exist."""
    return PermissionDenied(
        f"API key {principal.key} ({principal.name}) is restricted to the "
        f"queues {', '.join(principal.queues.patterns)}, but this request is for {', '.join(queues)}",
        detail={"queues": list(queues)},
    )


def check_queues(requester: Requester, queues: Sequence[str]) -> None:
    """Raise PermissionDenied if any of these queues is hidden from the caller."""
    hidden = requester.principal.queues.find_hidden(queues)
    if hidden:
        raise queue_denied_error(requester.principal, hidden)


def scope_operation_id(requester: Requester, operation: bytes) -> bytes:
    """Return the operation ID under which the state machine deduplicates this caller's change.

    Users can choose operation IDs (``client.once``), so another caller may have used the same ID for a hidden queue.
    Each restricted key therefore gets its own namespace.
    """
    principal = requester.principal
    if principal.queues.is_unrestricted:
        return operation
    return sha256(operation + str(principal.key).encode()).digest()[: len(operation)]


# ---- tasks given by ID ---------------------------------------------------------------------------------


def find_hidden_tasks(txn: ReadTxn, requester: Requester, ids: Sequence[bytes]) -> dict[int, TqError]:
    """Return a NotFound error, by position, for each task that the caller may not see.

    For a restricted caller, a task that does not exist yet also counts as hidden. Otherwise, a request could reach a
    hidden task by racing with its submission.
    """
    queues = requester.principal.queues
    if queues.is_unrestricted:
        return {}
    return {
        position: _hidden_or_purged(txn, requester, id)
        for position, id in enumerate(ids)
        if not is_task_visible(txn, requester, id)
    }


def is_task_visible(txn: ReadTxn, requester: Requester, id: bytes) -> bool:
    """Return whether the task or group exists, and all its queues are visible to the caller."""
    queues = queries.queues_of(txn, id)
    return queues is not None and not requester.principal.queues.find_hidden(queues)


def is_tombstone_visible(txn: ReadTxn, requester: Requester, id: bytes) -> bool:
    """Return whether the task or group was purged, and its tombstone shows that the caller may see all its queues."""
    queues = tombstones.queues_of(txn, id)
    return queues is not None and not requester.principal.queues.find_hidden(queues)


def check_task(txn: ReadTxn, requester: Requester, id: bytes) -> None:
    """Raise NotFound unless the caller may see this task or group.

    Call this before reading the task. A hidden task, whether stored or purged, and an unknown id then cause the same
    error.
    """
    if not requester.principal.queues.is_unrestricted and not is_task_visible(txn, requester, id):
        raise _hidden_or_purged(txn, requester, id)


def redact_task[ViewT: TaskView](txn: ReadTxn, requester: Requester, task: ViewT) -> ViewT:
    """Remove the IDs of hidden groups, dependencies and parents from a task view, in place, and return the view."""
    if requester.principal.queues.is_unrestricted:
        return task
    if task["group"] is not None and not is_task_visible(txn, requester, task["group"]):
        task["group"] = None
    if "depends_on" in task:
        # Each edge starts with the ID of the task that this one depends on.
        task["depends_on"] = [edge for edge in task["depends_on"] if is_task_visible(txn, requester, edge[0])]
    if "awaited_by" in task:
        task["awaited_by"] = [id for id in task["awaited_by"] if is_task_visible(txn, requester, id)]
        if not task["awaited_by"]:  # An empty list would reveal that there is a hidden parent.
            del task["awaited_by"]
    return task


def visibility_check(txn: ReadTxn, requester: Requester) -> stored_text.VisibilityCheck:
    return None if requester.principal.queues.is_unrestricted else partial(is_task_visible, txn, requester)


def redact_errors(txn: ReadTxn, requester: Requester, items: Items) -> Items:
    """Remove references to hidden tasks from the errors in a list of ``[state, error]`` items."""
    is_visible = visibility_check(txn, requester)
    if is_visible is None:
        return items
    return [[state, error and _redact_error(error, is_visible)] for state, error in items]


def _redact_error(error: list[Any], is_visible: stored_text.VisibilityCheck) -> list[Any]:
    code, _sentence, *middle, detail = error
    message, _rest = stored_text.split_detail(detail)
    if message is None or not message.is_redacted(is_visible):
        return error
    return [code, message.render(is_visible), *middle, {}]


def merge_hidden(items: Items, hidden: Mapping[int, Any]) -> Items:
    """Return one result for each item of a request, in the request's order.

    Items that refer to queues that the caller may not see were left out of the command. ``hidden`` has their results,
    keyed by position in the request. ``items`` has the results of all other items, in order.
    """
    if not hidden:
        return items
    visible_results = iter(items)
    return [
        hidden[position] if position in hidden else next(visible_results)
        for position in range(len(items) + len(hidden))
    ]


def find_hidden_leases(
    txn: ReadTxn, leases: LeaseTable, requester: Requester, items: Sequence[Sequence[Any]]
) -> dict[int, Any]:
    """Return the responses for the tasks in a worker's request that the worker's API key may not see.

    Each of ``items`` starts with a task ID and the fencing token of its lease. The result is keyed by position in
    ``items``. A hidden task gets the response "stale", as a task that does not exist would.

    Raises:
        PermissionDenied: One of the visible tasks is leased to a worker with another API key.
    """
    key_id, hidden = requester.principal.key, find_hidden_tasks(txn, requester, [item[ITEM_ID] for item in items])
    if key_id is not None:
        for position, (id, fence, *_) in enumerate(items):
            if position not in hidden and leases.holder_key(id, fence) not in (None, key_id):
                raise PermissionDenied(
                    f"cannot update the task with fencing token {fence}: it is leased to a worker that uses another "
                    "API key"
                )
    return dict.fromkeys(hidden, _STALE_RESULT)


def _hidden_or_purged(txn: ReadTxn, requester: Requester, id: bytes) -> NotFound:
    """Build the error for a task that is not visible. It reports only a purge in one of the caller's queues."""
    return task_not_found(txn, id) if is_tombstone_visible(txn, requester, id) else unknown_task_error(id)


def unknown_task_error(id: bytes) -> NotFound:
    """Build the error for a hidden task. It is the same as for an ID that never existed, so it reveals nothing."""
    return NotFound(stored_text.TASK_UNKNOWN.format(id=id.hex()), detail={"purged": False})


def check_new_id(requester: Requester, id: bytes, promise: task_spec.Spec | None = None) -> None:
    """Raise InvalidRequest if a restricted API key tries to use a reserved ID for something new.

    A promise that has a key gets a reserved ID, which is derived from its queue, type and key. Without this check, the
    caller could occupy the ID of a promise in a hidden queue. A reserved ID is allowed only if it is derived from
    ``promise``, the task that is being created.
    """
    if requester.principal.queues.is_unrestricted or not id.startswith(task_spec.PROMISE_ID_PREFIX):
        return
    key = None if promise is None else dict(promise.headers).get(PROMISE_KEY_HEADER)
    if promise is None or key is None or id != task_spec.promise_id(promise.queue, promise.type, key):
        raise InvalidRequest.of(
            "id", id.hex(), "must not start with the prefix that is reserved for promises with a key. Choose another ID"
        )


def check_groups(txn: ReadTxn, requester: Requester, groups: Sequence[Sequence[Any]]) -> None:
    """Check that the caller may submit these groups.

    Raises:
        NotFound: A group already exists and has tasks in a hidden queue.
        InvalidRequest: A group has a reserved ID (see ``check_new_id``).
    """
    for id, *_ in groups:
        check_new_id(requester, id)
        queues = queries.queues_of(txn, id)
        if queues is not None and requester.principal.queues.find_hidden(queues):
            raise unknown_task_error(id)


def redact_outcomes(txn: ReadTxn, requester: Requester, outcomes: Items) -> Items:
    """Rewrite a worker's reported outcomes so that they treat hidden tasks as missing.

    A task that delegates to a hidden task fails. A durable task that waits for a hidden task waits for a nonexistent ID
    instead.
    """
    if requester.principal.queues.is_unrestricted:
        return outcomes
    return [_redact_outcome(txn, requester, item) for item in outcomes]


def _redact_outcome(txn: ReadTxn, requester: Requester, item: Sequence[Any]) -> Sequence[Any]:
    """Rewrite one outcome that a worker reported, so that tasks outside its API key's queues appear not to exist.

    Two outcomes can refer to other tasks. FOLLOW delegates the task's result to another task, and becomes a permanent
    failure if that task is hidden. WAIT suspends the task until other tasks finish, and each hidden ID in it is
    replaced with an ID that no task has.
    """
    id, fence, outcome, body = item
    if outcome == FOLLOW:
        target_id = FollowBody(*body).delegate_id
        plan = plans.read(txn, target_id)
        is_visible_plan = plan is not None and not requester.principal.queues.find_hidden(list(plan.task_counts))
        if not is_visible_plan and not is_task_visible(txn, requester, target_id):
            error_type, message = delegation.missing_target_error(target_id)
            return [
                id,
                fence,
                FAIL,
                FailureBody(AttemptError(error_type, message.render()), is_permanent=True).encode(),
            ]
    if outcome == LIMITED:
        adopted, wait = LimitedBody.decode(body)
        if wait is not None:
            return [id, fence, outcome, LimitedBody(adopted, _redact_wait(txn, requester, wait)).encode()]
    if outcome == WAIT:
        return [id, fence, outcome, _redact_wait(txn, requester, WaitBody.decode(body)).encode()]
    return item


def _redact_wait(txn: ReadTxn, requester: Requester, wait: WaitBody) -> WaitBody:
    def is_visible(id: bytes) -> bool:
        # A child workflow is named by its last step, which does not exist while the workflow is partly submitted.
        workflow = records.read(txn, id)
        return is_task_visible(txn, requester, id if workflow is None or workflow.is_submitted else workflow.last_step)

    awaited = [(id if is_visible(id) else NO_ID, is_child) for id, is_child in wait.awaited]
    children = wait.other_children and [id for id in wait.other_children if id == SETTLED_MARK or is_visible(id)]
    return wait._replace(awaited=awaited, other_children=children)


# ---- submissions ------------------------------------------------------------------------------------------


def find_hidden_specs(
    txn: ReadTxn, requester: Requester, tasks: Mapping[int, task_spec.Spec], group_ids: Sequence[bytes] = ()
) -> dict[int, TqError]:
    """Return an error, by position, for each task that a restricted caller may not submit.

    A task is rejected if its queue or a limit is hidden, its ID is reserved (see ``check_new_id``), or it depends on
    a hidden task. ``group_ids`` are the groups in the same submission.
    """
    hidden: dict[int, TqError] = {}
    parents: dict[int, list[bytes]] = {}
    submitted_ids = set(group_ids)
    for position, task in tasks.items():
        if denied := requester.principal.queues.find_hidden(restricted_names(task)):
            hidden[position] = queue_denied_error(requester.principal, denied)
            continue
        try:
            check_new_id(requester, task.id, task)
        except InvalidRequest as error:
            hidden[position] = error
            continue
        submitted_ids.add(task.id)
        if task.depends_on:
            parents[position] = [parent for parent, _on in task.depends_on]
    # Check the dependencies (parents). Those in this same submission are not stored yet, and need no check.
    for position, parent_ids in parents.items():
        errors = find_hidden_tasks(txn, requester, [parent for parent in parent_ids if parent not in submitted_ids])
        if errors:
            hidden[position] = next(iter(errors.values()))
    return hidden


_STALE_RESULT = stale_status(None)
