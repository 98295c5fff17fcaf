"""Warns about queues that will not work as the worker's options or its app suggest.

A name in ``--queues`` that neither the app nor the cluster uses is usually a typo.

Queues need not be created, and a worker may serve one before its first task, so the name is not rejected. The warning
is logged once, and only if the cluster has other queues or the app has a similar name.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from tq.model.manifest import Manifest
from tq.protocol import messages as m
from tq.protocol.access import allows_queue
from tq.util.suggest import find_closest

DEFAULT_QUEUE: Final = "default"
UNKNOWN_QUEUE_EVENT: Final = "queue name may be misspelled"
UNPUBLISHED_QUEUE_EVENT: Final = "API key does not allow publishing the declared queues"


class QueueNameChecker:
    """Finds names in ``--queues`` that look misspelled, by comparing them with the app's and the cluster's queues.

    The core sends the query with each registration until one is answered.
    """

    def __init__(self, explicit_queues: Sequence[str], app_queues: Iterable[str]) -> None:
        """Prepare to check the names from ``--queues`` (``explicit_queues``) that no task of the app declares."""
        self._app_queues = {DEFAULT_QUEUE, *app_queues}
        self._unchecked = [name for name in explicit_queues if name not in self._app_queues]
        self._rid = 0  # The request ID of the latest query, by which its reply is recognized.

    def __bool__(self) -> bool:
        """Return whether any names still need to be checked."""
        return bool(self._unchecked)

    def create_request(self, rid: int) -> m.Queues:
        self._rid = rid
        return m.Queues(rid)

    def on_reply(self, reply: m.QueuesReply) -> list[dict[str, Any]]:
        """Return the log fields of a warning for each queue that looks misspelled."""
        if reply.rid != self._rid:
            return []
        cluster_queues = {str(queue["name"]) for queue in reply.queues}
        unchecked, self._unchecked = self._unchecked, []
        warnings: list[dict[str, Any]] = []
        for name in unchecked:
            if name in cluster_queues:
                continue
            similar = find_closest(name, sorted(self._app_queues | cluster_queues))
            # In a cluster without queues, an unknown name suggests a typo only if the app has a similar one.
            if not (cluster_queues or similar):
                continue
            suggestion = f" Did you mean {similar[0]!r}?" if similar else ""
            hint = f"the queue has no tasks or settings, and the app does not use it. Serving it anyway.{suggestion}"
            warnings.append({"queue": name, "hint": hint})
        return warnings


class PublishedQueueChecker:
    """Finds the declared queues that the broker does not publish, because the worker's API key hides ``default``.

    The core sends WHO_AM_I with each registration until one is answered.
    """

    def __init__(self, manifest: Manifest) -> None:
        published = manifest.tasks if manifest.publishes_options else ()
        self._unchecked = sorted({task.queue for task in published} - {DEFAULT_QUEUE})

    def __bool__(self) -> bool:
        return bool(self._unchecked)

    def on_reply(self, reply: m.WhoAmIReply) -> dict[str, Any] | None:
        """Return the log fields of a warning, or None if the key allows publishing."""
        queues, self._unchecked = self._unchecked, []
        if not queues or allows_queue(reply.queues, DEFAULT_QUEUE):
            return None
        hint = (
            "submitters without the app's code must name the queue, unless the worker's key has `--queue default` too"
        )
        return {"queues": queues, "hint": hint}
