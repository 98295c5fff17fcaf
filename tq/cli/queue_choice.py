"""Chooses the queue for a task that is submitted from the command line, based on the connected workers."""

import attrs

from tq.errors import BrokerUnavailable, TqError
from tq.util.suggest import describe_similar_work
lazy from tq.client.sync_client import Client

DEFAULT_QUEUE = "default"
_QUEUE_ADVICE = ". In scripts, pass --queue, because only connected workers reveal the right queue"
LOOKUP_TIMEOUT_S = 2.0
"""How long ``tq submit`` waits for the list of workers."""


@attrs.frozen
class QueueChoice:
    """The queue to submit a task to, and a notice for the user if it was rerouted or has no worker."""

    queue: str
    notice: str = ""


def choose_queue(client: Client, type: str, queue: str | None, *, can_reroute: bool) -> QueueChoice:
    """Choose the queue for ``tq submit``. A ``queue`` that the user requested is always used.

    Otherwise, if no connected worker takes this task type from the default queue, ``can_reroute`` permits choosing a
    queue that such workers do use. If no worker will take the task, the notice warns that it will stay pending. If the
    workers cannot be listed, there is no rerouting and no notice.
    """
    chosen = queue or DEFAULT_QUEUE
    try:
        workers = client.workers(timeout=LOOKUP_TIMEOUT_S)
    except BrokerUnavailable as error:
        # No broker could be reached at all, so the submission would fail too.
        if not error.detail.get("sent"):
            raise
        return QueueChoice(chosen)
    except TqError:
        return QueueChoice(chosen)
    served_queues = list(dict.fromkeys(name for worker in workers if type in worker.types for name in worker.queues))
    is_published = any(type in worker.types and worker.info.get("publish_options") for worker in workers)
    if chosen in served_queues or (is_published and chosen == DEFAULT_QUEUE):  # The broker chooses a published queue.
        return QueueChoice(chosen)
    if queue is None and served_queues and can_reroute:
        chosen = served_queues[0] if len(served_queues) == 1 else _find_recent_queue(client, type, served_queues)
        return QueueChoice(
            chosen,
            f"submitted to queue {chosen}, because the workers that run {type} take tasks from that "
            f"queue{_QUEUE_ADVICE}",
        )
    hint = describe_similar_work(workers, type)
    return QueueChoice(
        chosen,
        f"the task will stay pending, because no connected worker takes {type} from queue {chosen}"
        + (f". Hint: {hint}" if hint else "")
        + (_QUEUE_ADVICE if queue is None and can_reroute else ""),
    )


def _find_recent_queue(client: Client, type: str, served_queues: list[str]) -> str:
    """Return the queue of the type's newest task if it is in ``served_queues``, and otherwise the first of those."""
    try:
        newest = [info.queue for info in client.list(type=type, limit=1, timeout=LOOKUP_TIMEOUT_S).tasks]
    except TqError:
        newest = []
    return next((name for name in newest if name in served_queues), served_queues[0])
