"""The SUBMIT_SCOPED command, which keeps a restricted API key's tasks from depending on a task in a hidden queue.

A task whose unique key is held is a duplicate, and its dependents in the same request depend on the holder instead. The
leader rejects such a task if the holder is hidden, but the holder may be submitted between that check and this entry.
The check is therefore repeated here. If it fails, nothing is submitted. The client then sends the request again, and
the leader's check gives the precise response. The same applies to a published queue that changes in between.
"""

from collections.abc import Collection

from tq.auth.permissions import QueueScope
from tq.errors import Backpressure
from tq.model.declared_options import DEFAULT_QUEUE
from tq.model.task_spec import Spec, parse_valid
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import SubmitGroups, SubmitScoped
from tq.statemachine.tasks import submit
from tq.statemachine.views import queries


def is_needed(tasks: Collection[Spec], *, has_groups: bool) -> bool:
    """Return whether a submission by an API key with queue restrictions needs the extra check of SUBMIT_SCOPED.

    A dependency or a group needs it, because a manifest may give any task a unique key. So does a task in the default
    queue, which a manifest may redirect.
    """
    return has_groups or any(task.depends_on or task.queue == DEFAULT_QUEUE for task in tasks)


def submit_scoped(ctx: ApplyContext, command: SubmitScoped) -> object:
    """Submit for an API key that may access only ``command.queues``, or return a retryable error if the check fails."""
    scope = QueueScope(tuple(command.queues))
    for position, submitted in parse_valid(command.specs if command.queues else [], ctx.spec_format).items():
        task = ctx.manifests.preview_parsed(submitted, command.specs[position])
        is_old_format = ctx.state_format < replay_only.MANIFESTS_FORMAT
        if submitted.queue == DEFAULT_QUEUE and task.queue not in scope and not is_old_format:
            return Backpressure("a deploy has just changed the queue of one of these tasks. Try again", retry_after=0)
        holder = queries.unique_holder(ctx.txn, task, ctx.time_ms)
        if holder is not None and scope.find_hidden(queries.queues_of(ctx.txn, holder) or ()):
            return Backpressure("another request took one of these unique keys first. Try again", retry_after=0)
    if command.groups:
        return submit.submit_groups(ctx, SubmitGroups(command.specs, command.groups, command.by))
    return submit.submit(ctx, command)
