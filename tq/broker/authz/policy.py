"""The access policy: for each request, the permission that it requires and the queues that it names.

An API key that is restricted to some queues cannot see any others. ``authorization.py`` checks the queues that a
request names. Tasks, groups, bulk operations and schedules are named by ID, and ``queue_filter.py`` reports hidden ones
as missing. Lists and statistics omit hidden queues where they are built.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import NONE, Permission
from tq.errors import TqError
from tq.model import task_spec
from tq.protocol import messages as m

SUBMIT, READ, WORK, OPERATE, ADMIN = Permission
ALL_QUEUES_LABEL: Final = "all queues"
"""Stands for the queues of a filter that has no queue. It appears in the error message."""


def _no_queues(_message: Any) -> Sequence[str]:
    return ()


def _filter_queues(message: Any) -> Sequence[str]:
    """Return the queue of a bulk operation's filter. A filter without a queue can match tasks in all queues."""
    return () if message.filter is None else (message.filter.get("queue") or ALL_QUEUES_LABEL,)


def _promise_queues(message: Any) -> Sequence[str]:
    """Return the queue that a request to complete a promise names, or none if it gives only the promise's ID."""
    return _spec_queues(message.promise)


def _receiver_queues(message: Any) -> Sequence[str]:
    """Return the queue that a signal request names, for the access check.

    The receiver (``to``) is a unique key as a string, a task ID, or an encoded task. Only an encoded task names a
    queue.
    """
    return () if isinstance(message.to, str) else _spec_queues(message.to)


def _spec_queues(id_or_spec: bytes) -> Sequence[str]:
    """Return the queue of an encoded task, for the access check.

    Return no queue for a task ID, because the request's handler checks access to that task itself.
    """
    try:
        return () if len(id_or_spec) == limits.ID_BYTES else (task_spec.parse(id_or_spec).queue,)
    except TqError:
        return ()  # The state machine reports the malformed spec.


@attrs.frozen
class AccessRule:
    """The access rule for one type of request.

    Attributes:
        permissions: Any one of these permissions allows the request. ``NONE`` allows it for everyone.
        action: What the request does, as shown in the error message.
        queues: Returns the queues that a request names.
    """

    permissions: Permission
    action: str = ""
    queues: Callable[[Any], Sequence[str]] = _no_queues


_WORKER_ACTION: Final = "running a worker"

ACCESS_RULES: Final[dict[type[m.Message], AccessRule]] = {
    m.Hello: AccessRule(NONE),
    m.Ping: AccessRule(NONE),
    m.WhoAmI: AccessRule(NONE),
    m.LogIn: AccessRule(NONE),
    m.Unsubscribe: AccessRule(NONE),
    m.GiveUp: AccessRule(NONE, _WORKER_ACTION),  # ``Authorizer.authorize`` requires WORK if it abandons a claim.
    m.SubmitTask: AccessRule(SUBMIT, "submitting tasks"),
    m.Settle: AccessRule(SUBMIT, "completing a promise", _promise_queues),
    m.RunAgain: AccessRule(SUBMIT, "running a task again"),
    m.Signal: AccessRule(SUBMIT, "sending a signal", _receiver_queues),
    m.PeekSignal: AccessRule(READ | WORK, "reading a mailbox"),
    m.CancelTask: AccessRule(SUBMIT, "cancelling tasks"),
    m.GetTask: AccessRule(SUBMIT | READ, "reading a task"),
    m.GetSteps: AccessRule(SUBMIT | READ | WORK, "reading the steps of a task"),
    m.GetStates: AccessRule(SUBMIT | READ, "reading tasks"),
    m.WaitTask: AccessRule(SUBMIT | READ, "waiting for a task"),
    m.ExplainTask: AccessRule(SUBMIT | READ, "explaining a task"),
    m.GroupMembers: AccessRule(SUBMIT | READ, "reading a group"),
    m.Tell: AccessRule(SUBMIT | WORK, "publishing messages", lambda message: [topic or key for topic, key, _ in message.words]),
    m.ReadStream: AccessRule(SUBMIT | READ | WORK, "reading partial results", lambda message: [message.queue]),
    m.Hear: AccessRule(SUBMIT | READ | WORK, "subscribing to messages", lambda message: [topic or key or "" for topic, key in message.topics]),
    m.ChangeNotes: AccessRule(SUBMIT | WORK, "writing to the key-value store", lambda message: [key for _, key, *_ in message.items]),
    m.ReadNotes: AccessRule(SUBMIT | READ | WORK, "reading from the key-value store", lambda message: message.keys),
    m.ListTasks: AccessRule(READ, "listing tasks"),
    m.ListDurable: AccessRule(READ, "listing tasks"),
    m.Subscribe: AccessRule(READ, "subscribing to events"),
    m.Queues: AccessRule(READ | WORK | OPERATE, "listing queues"),
    m.Workers: AccessRule(READ | OPERATE, "listing workers"),
    m.Crons: AccessRule(READ | OPERATE, "listing schedules"),
    m.Jobs: AccessRule(READ | OPERATE, "listing bulk operations"),
    m.Stats: AccessRule(READ, "reading statistics"),
    m.History: AccessRule(READ, "reading statistics", lambda message: () if message.queue is None else (message.queue,)),
    m.Failures: AccessRule(READ, "listing failures"),
    m.ClusterStatus: AccessRule(READ, "reading the cluster status"),
    m.DryRun: AccessRule(READ | OPERATE, "counting tasks", _filter_queues),
    m.RetryTasks: AccessRule(OPERATE, "retrying tasks", _filter_queues),
    m.Resolve: AccessRule(OPERATE, "resolving paused tasks"),
    m.PurgeTasks: AccessRule(OPERATE, "purging tasks", _filter_queues),
    m.BeginJob: AccessRule(OPERATE, "starting a bulk operation", _filter_queues),
    m.StopJob: AccessRule(OPERATE, "stopping a bulk operation"),
    m.SetQueue: AccessRule(OPERATE, "changing a queue", lambda message: (message.queue,)),
    m.SetCron: AccessRule(OPERATE, "changing a schedule"),
    m.DrainWorker: AccessRule(OPERATE, "draining a worker"),
    m.RegisterWorker: AccessRule(WORK, _WORKER_ACTION, lambda message: message.queues),
    m.DeregisterWorker: AccessRule(WORK, _WORKER_ACTION),
    m.Heartbeat: AccessRule(WORK, _WORKER_ACTION),
    m.ClaimTask: AccessRule(WORK, _WORKER_ACTION, lambda message: message.queues),
    m.TaskResult: AccessRule(WORK, _WORKER_ACTION),
    m.Progress: AccessRule(WORK, _WORKER_ACTION),
    m.Checkpoint: AccessRule(WORK, _WORKER_ACTION),
    m.GetInputs: AccessRule(WORK, _WORKER_ACTION),
    m.Remember: AccessRule(WORK, _WORKER_ACTION),
    m.DeclareCrons: AccessRule(WORK, _WORKER_ACTION),
    m.ChangeCluster: AccessRule(ADMIN, "changing the cluster"),
    m.Keys: AccessRule(ADMIN, "managing keys"),
    m.Audit: AccessRule(ADMIN, "reading the audit log"),
    m.Backup: AccessRule(ADMIN, "creating a backup"),
}  # fmt: skip
"""The rule for each request.

The ``operate`` permission can also list the things that it changes. Otherwise, a command could make a change and then
fail when it displays the result, although a permission error must mean that nothing was changed.
"""
