"""Who may ask what: a row for each request, with the permission that it needs and the queues that it names.

For a key that is bound to queues the others do not exist. Those that a request names are judged by its row
(``authorization.py``). Tasks, groups, jobs and schedules are named by ids: what is hidden of them is not there
(``queue_filter.py``). Lists and numbers leave it out where they are made.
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
ALL_OF_THEM: Final = "all queues"
"""What a filter without a queue means, in the words of a refusal."""


def _none(_message: Any) -> Sequence[str]:
    return ()


def _of_filter(message: Any) -> Sequence[str]:
    """Of a job, which may mean tasks that nobody has named."""
    return () if message.filter is None else (message.filter.get("queue") or ALL_OF_THEM,)


def _of_promise(message: Any) -> Sequence[str]:
    """Of one that is named by its id see ``handlers/promises.py``."""
    try:
        return () if len(message.promise) == limits.ID_BYTES else (task_spec.parse(message.promise).queue,)
    except TqError:
        return ()  # the log says what is wrong


@attrs.frozen
class Right:
    """
    Attributes:
        needs: who has one of these permissions may ask it; NONE: everybody.
        action: what a refused client wanted to do, in its user's words.
        queues: those that a request names.
    """

    needs: Permission
    action: str = ""
    queues: Callable[[Any], Sequence[str]] = _none


_WORKING: Final = "running a worker"

RIGHTS: Final[dict[type[m.Message], Right]] = {
    m.Hello: Right(NONE),
    m.Ping: Right(NONE),
    m.WhoAmI: Right(NONE),
    m.LogIn: Right(NONE),
    m.Unsubscribe: Right(NONE),
    m.GiveUp: Right(NONE, _WORKING),  # with a claim it gives tasks back: see ``Authorization.judge``
    m.SubmitTask: Right(SUBMIT, "submitting tasks"),
    m.Settle: Right(SUBMIT, "completing a promise", _of_promise),
    m.RunAgain: Right(SUBMIT, "running a task again"),
    m.CancelTask: Right(SUBMIT, "cancelling tasks"),
    m.GetTask: Right(SUBMIT | READ, "reading a task"),
    m.GetSteps: Right(SUBMIT | READ | WORK, "reading the steps of a task"),
    m.GetStates: Right(SUBMIT | READ, "reading tasks"),
    m.WaitTask: Right(SUBMIT | READ, "waiting for a task"),
    m.ExplainTask: Right(SUBMIT | READ, "explaining a task"),
    m.GroupMembers: Right(SUBMIT | READ, "reading a group"),
    m.Tell: Right(SUBMIT | WORK, "publishing messages", lambda message: [topic or key for topic, key, _ in message.words]),
    m.Hear: Right(SUBMIT | READ | WORK, "subscribing to messages", lambda message: [topic or key or "" for topic, key in message.topics]),
    m.ChangeNotes: Right(SUBMIT | WORK, "writing to the key-value store", lambda message: [item[1] for item in message.items]),
    m.ReadNotes: Right(SUBMIT | READ | WORK, "reading from the key-value store", lambda message: message.keys),
    m.ListTasks: Right(READ, "listing tasks"),
    m.Subscribe: Right(READ, "subscribing to events"),
    m.Queues: Right(READ | WORK | OPERATE, "listing queues"),
    m.Workers: Right(READ | OPERATE, "listing workers"),
    m.Crons: Right(READ | OPERATE, "listing schedules"),
    m.Jobs: Right(READ | OPERATE, "listing bulk operations"),
    m.Stats: Right(READ, "reading statistics"),
    m.History: Right(READ, "reading statistics", lambda message: () if message.queue is None else (message.queue,)),
    m.Failures: Right(READ, "listing failures"),
    m.ClusterStatus: Right(READ, "reading the cluster status"),
    m.DryRun: Right(READ | OPERATE, "counting tasks", _of_filter),
    m.RetryTasks: Right(OPERATE, "retrying tasks", _of_filter),
    m.PurgeTasks: Right(OPERATE, "purging tasks", _of_filter),
    m.BeginJob: Right(OPERATE, "starting a bulk operation", _of_filter),
    m.StopJob: Right(OPERATE, "stopping a bulk operation"),
    m.SetQueue: Right(OPERATE, "changing a queue", lambda message: (message.queue,)),
    m.SetCron: Right(OPERATE, "changing a schedule"),
    m.DrainWorker: Right(OPERATE, "draining a worker"),
    m.RegisterWorker: Right(WORK, _WORKING, lambda message: message.queues),
    m.DeregisterWorker: Right(WORK, _WORKING),
    m.Heartbeat: Right(WORK, _WORKING),
    m.ClaimTask: Right(WORK, _WORKING, lambda message: message.queues),
    m.TaskResult: Right(WORK, _WORKING),
    m.Progress: Right(WORK, _WORKING),
    m.Checkpoint: Right(WORK, _WORKING),
    m.GetInputs: Right(WORK, _WORKING),
    m.Remember: Right(WORK, _WORKING),
    m.DeclareCrons: Right(WORK, _WORKING),
    m.ChangeCluster: Right(ADMIN, "changing the cluster"),
    m.Keys: Right(ADMIN, "managing keys"),
    m.Audit: Right(ADMIN, "reading the audit log"),
    m.Backup: Right(ADMIN, "creating a backup"),
}  # fmt: skip
"""``operate`` sees the lists of what it changes: who is refused has changed nothing, so nobody may learn only
afterwards that he cannot look at what he has done."""
