"""What is asked by somebody for whom some queues do not exist (``Principal.queues``): taken out before it is done, and
put into the answer as what is not there. Lists leave it out where they are made (``reads.py``,
``broker/handlers/admin.py``, ``events.py``).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final

from tq.broker.core.principal import Principal
from tq.broker.core.requester import Requester
from tq.broker.leader.leases import LeaseTable
from tq.errors import InvalidRequest, NotFound, PermissionDenied, TqError
from tq.model import task_spec
from tq.model.enums import FAIL, FOLLOW, PROMISE_KEY_HEADER, WAIT, ReportOutcome
from tq.statemachine.schedules.schedule_spec import NO_ID
from tq.statemachine.views import queries
from tq.statemachine.views.explain import HIDDEN_TASK
from tq.statemachine.workflows import delegation
from tq.store.txn import ReadTxn

Items = list[Any]
_TASK_REFERENCE: Final = re.compile(r"((?:task|group) ([0-9a-f]{32})(?:, which [^:;,]*)?)")
"""In an error: another task, and how that is."""


def queue_denied_error(principal: Principal, queues: Sequence[str]) -> PermissionDenied:
    """The same, whether there is such a queue or not."""
    return PermissionDenied(
        f"API key {principal.key} ({principal.name}) is restricted to the "
        f"queues {', '.join(principal.queues.patterns)}, but this request is for {', '.join(queues)}",
        detail={"queues": list(queues)},
    )


def check_queues(asker: Requester, queues: Sequence[str]) -> None:
    """Raises PermissionDenied: it names one that does not exist for who asks."""
    hidden = asker.principal.queues.find_hidden(queues)
    if hidden:
        raise queue_denied_error(asker.principal, hidden)


def scope_operation_id(asker: Requester, operation: bytes) -> bytes:
    """By which the log knows a change again, if it is asked for twice. People name them (``client.once``), and another
    one with the same name may be about queues that do not exist for who asks: so he has names of his own."""
    principal = asker.principal
    if principal.queues.is_unrestricted:
        return operation
    return sha256(operation + str(principal.key).encode()).digest()[: len(operation)]


# ---- tasks that are named ------------------------------------------------------------------------------


def find_hidden_tasks(txn: ReadTxn, asker: Requester, ids: Sequence[bytes]) -> dict[int, TqError]:
    """By place. What is not there yet is hidden as well: nobody may reach a task by
    being quicker than its submission."""
    queues = asker.principal.queues
    if queues.is_unrestricted:
        return {}
    return {place: _not_found(id) for place, id in enumerate(ids) if not is_task_visible(txn, asker, id)}


def is_task_visible(txn: ReadTxn, asker: Requester, id: bytes) -> bool:
    found = queries.queues_of(txn, id)
    return found is not None and not asker.principal.queues.find_hidden(found)


def check_task(txn: ReadTxn, asker: Requester, id: bytes) -> None:
    """Raise NotFound unless the caller may see this task or group.

    Call this before reading the task. A hidden task, a purged task and an unknown id then cause the same error.
    """
    if not asker.principal.queues.is_unrestricted and not is_task_visible(txn, asker, id):
        raise _not_found(id)


def redact_task(txn: ReadTxn, asker: Requester, task: dict[str, Any]) -> dict[str, Any]:
    """A task or group as it is shown, without the ids of others that do not exist for who asks."""
    if asker.principal.queues.is_unrestricted:
        return task
    if task.get("group") is not None and not is_task_visible(txn, asker, task["group"]):
        task["group"] = None
    if "depends_on" in task:
        task["depends_on"] = [edge for edge in task["depends_on"] if is_task_visible(txn, asker, edge[0])]
    return task


def redact_errors(txn: ReadTxn, asker: Requester, items: Items) -> Items:
    """``[state, error]`` each, where an error may be about another task: that may not exist for who asks."""
    if asker.principal.queues.is_unrestricted:
        return items
    for _state, error in items:
        if error is None or error[0] == NotFound.code:  # that is about the task itself
            continue
        for name, id in _TASK_REFERENCE.findall(error[1]):
            if not is_task_visible(txn, asker, bytes.fromhex(id)):
                error[1] = error[1].replace(name, HIDDEN_TASK)
                error[6] = {}
    return items


def merge_hidden(items: Items, hidden: Mapping[int, Any]) -> Items:
    """``items``: what became of the others, in order. ``hidden``: by place, what is answered."""
    if not hidden:
        return items
    others = iter(items)
    return [hidden[place] if place in hidden else next(others) for place in range(len(items) + len(hidden))]


def find_hidden_leases(
    txn: ReadTxn, leases: LeaseTable, asker: Requester, items: Sequence[Sequence[Any]]
) -> dict[int, Any]:
    """Of ``[id, fence, …]`` each, those in queues that do not exist for who asks, with the answer of what is not there.

    Raises PermissionDenied: a worker with another key holds one.
    """
    key, hidden = asker.principal.key, find_hidden_tasks(txn, asker, [item[0] for item in items])
    if key is not None:
        for place, (id, fence, *_) in enumerate(items):
            if place not in hidden and leases.holder_key(id, fence) not in (None, key):
                raise PermissionDenied(
                    f"cannot update the task with fencing token {fence}: it is leased to a worker that uses another "
                    "API key"
                )
    return dict.fromkeys(hidden, _STALE_RESULT)


def _not_found(id: bytes) -> NotFound:
    return NotFound(f"there is no task {id.hex()}", detail={"purged": False})


def check_new_id(asker: Requester, id: bytes, promise: task_spec.Spec | None = None) -> None:
    """Raises InvalidRequest: the id is that of a promise with a key, maybe in a queue that does not exist for who asks,
    whose users would find it taken. promise: what says by its queue, type and key that it may have this id."""
    if asker.principal.queues.is_unrestricted or not id.startswith(task_spec.PROMISE_ID_PREFIX):
        return
    key = None if promise is None else dict(promise.headers).get(PROMISE_KEY_HEADER)
    if promise is None or key is None or id != task_spec.promise_id(promise.queue, promise.type, key):
        raise InvalidRequest.of(
            "id", id.hex(), "must not start with the prefix that is reserved for promises with a key. Choose another ID"
        )


def check_groups(txn: ReadTxn, asker: Requester, groups: Sequence[Sequence[Any]]) -> None:
    """Raises NotFound: one that exists has tasks in a queue that does not exist for who asks. InvalidRequest: as of
    ``check_new``."""
    for id, *_ in groups:
        check_new_id(asker, id)
        queues = queries.queues_of(txn, id)
        if queues is not None and asker.principal.queues.find_hidden(queues):
            raise _not_found(id)


def redact_outcomes(txn: ReadTxn, asker: Requester, outcomes: Items) -> Items:
    """As reported, but a handler that has left its task to one that does not exist for who asks has failed, and a
    function that waits for such a one waits for none."""
    if asker.principal.queues.is_unrestricted:
        return outcomes
    return [_redact_outcome(txn, asker, item) for item in outcomes]


def _redact_outcome(txn: ReadTxn, asker: Requester, item: Sequence[Any]) -> Sequence[Any]:
    id, fence, outcome, body = item
    if outcome == FOLLOW and not is_task_visible(txn, asker, body[0]):
        return [id, fence, FAIL, [[*delegation.missing_target_error(body[0]), ""], True, None]]
    if outcome == WAIT:
        awaited, until_ms, is_further, *more = body
        seen = [[other if is_task_visible(txn, asker, other) else NO_ID, is_own] for other, is_own in awaited]
        own = [[other for other in ids if is_task_visible(txn, asker, other)] for ids in more]
        return [id, fence, outcome, [seen, until_ms, is_further, *own]]
    return item


# ---- submissions ------------------------------------------------------------------------------------------


def find_hidden_specs(
    txn: ReadTxn, asker: Requester, specs: Sequence[bytes], groups: Sequence[bytes] = ()
) -> dict[int, TqError]:
    """By place, those for queues that do not exist for who asks, or with an id of these (``check_new``), and those that
    depend on a task in one.
    ``groups``: ids of those in the same submission."""
    hidden: dict[int, TqError] = {}
    parents: dict[int, list[bytes]] = {}
    ids = set(groups)
    for place, raw in enumerate(specs):
        try:
            task = task_spec.parse(raw)
        except TqError:
            continue  # the log says what is wrong
        if task.queue not in asker.principal.queues:
            hidden[place] = queue_denied_error(asker.principal, [task.queue])
            continue
        try:
            check_new_id(asker, task.id, task)
        except InvalidRequest as error:
            hidden[place] = error
            continue
        ids.add(task.id)
        if task.depends_on:
            parents[place] = [parent for parent, _on in task.depends_on]
    for place, named in parents.items():
        errors = find_hidden_tasks(txn, asker, [parent for parent in named if parent not in ids])
        if errors:
            hidden[place] = next(iter(errors.values()))
    return hidden


_STALE_RESULT = [int(ReportOutcome.STALE), None]
