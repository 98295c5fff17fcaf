"""The SUBMIT_SCOPED command, which keeps a restricted API key's tasks from depending on a task in a hidden queue.

A task whose unique key is held is a duplicate, and its dependents in the same request depend on the holder instead. The
leader rejects such a task if the holder is hidden, but the holder may be submitted between that check and this entry.
The check is therefore repeated here. If it fails, nothing is submitted. The client then sends the request again, and
the leader's check gives the precise response.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tq.auth.permissions import QueueScope
from tq.errors import Backpressure, TqError
from tq.model.task_spec import Spec, parse_each
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import SubmitGroups, SubmitScoped
from tq.statemachine.tasks import submit
from tq.statemachine.views import queries


def is_needed(specs: Sequence[bytes], *, has_groups: bool) -> bool:
    """Return whether a restricted API key's submission must be sent as SUBMIT_SCOPED.

    That is the case if a task has a unique key, and another task or group of the submission could refer to that task.
    If the key is already held, the reference goes to the holder, which may be in a queue that the API key cannot
    access.
    """
    tasks = list(_parse_valid(specs))
    return any(task.unique for task in tasks) and (has_groups or any(task.depends_on for task in tasks))


def submit_scoped(ctx: ApplyContext, command: SubmitScoped) -> object:
    """Submit the tasks and groups, unless a task outside the command's queues holds one of their unique keys.

    Such a holder was submitted after the leader's own check. The error is retryable, so the client sends the request
    again, and the leader's check then gives the precise response.
    """
    scope = QueueScope(tuple(command.queues))
    for task in _parse_valid(command.specs):
        holder = queries.unique_holder(ctx.txn, task, ctx.time_ms)
        if holder is not None and scope.find_hidden(queries.queues_of(ctx.txn, holder) or ()):
            return Backpressure("another request took one of these unique keys first. Try again", retry_after=0)
    if command.groups:
        return submit.submit_groups(ctx, SubmitGroups(command.specs, command.groups, command.by))
    return submit.submit(ctx, command)


def _parse_valid(specs: Sequence[bytes]) -> Iterator[Spec]:
    """Yield the well-formed specs. The submission itself rejects the others."""
    return (spec for spec in parse_each(list(specs)) if not isinstance(spec, TqError))
