"""What Celery says of a queue when it declares it, as far as it means something here."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, Final

import attrs

from tq.client.specs import TaskSpec

TRANSIENT_EXPIRY_MS_MAX: Final = 60_000
"""A queue that nobody consumes for so long is gone, if it says so: it is for who listens now, as those of monitors and
of remote control are where they are to be durable."""
UNSUPPORTED_ARGUMENTS: Final = {
    "x-max-length": "Use `tq queues set QUEUE --max-length N`, which rejects new tasks when the queue is full",
    "x-max-length-bytes": "Use `tq queues set QUEUE --max-length N` to limit the number of queued tasks",
    "x-expires": "A queue exists for as long as it has tasks",
    "x-dead-letter-exchange": "tq keeps dead tasks in its dead-letter queue. List them with `tq list --state dead`",
}
"""What is not obeyed, and what there is instead."""

log = logging.getLogger("tq.contrib.under_celery.queues")  # logging configurations use this name


@attrs.frozen
class QueueDeclaration:
    """
    Attributes:
        is_passing: it vanishes with its consumer, or soon after.
        has_one_consumer: likewise if it is bound to an exchange that sends to all: each consumer has one of its own.
        ttl: seconds that a message may wait there.
    """

    is_transient: bool = False
    has_one_consumer: bool = False
    ttl_s: float | None = None

    def apply_ttl(self, task: TaskSpec) -> TaskSpec:
        """One with an ETA does not wait in its queue, as Celery has it, but in a worker."""
        if self.ttl_s is None or task.not_before is not None:
            return task
        return attrs.evolve(task, expires_in=min(self.ttl_s, task.expires_in or self.ttl_s))


def parse_declaration(
    name: str, durable: bool, exclusive: bool, auto_delete: bool, arguments: Mapping[str, Any]
) -> QueueDeclaration:
    is_gone_soon = arguments.get("x-expires", TRANSIENT_EXPIRY_MS_MAX + 1) <= TRANSIENT_EXPIRY_MS_MAX
    is_passing = is_gone_soon or ((exclusive or auto_delete) and not durable)
    for argument in UNSUPPORTED_ARGUMENTS.keys() & arguments.keys() if not is_passing else ():
        log.warning("tq ignores the argument %s of queue %s. %s", argument, name, UNSUPPORTED_ARGUMENTS[argument])
    ttl_ms = arguments.get("x-message-ttl")
    return QueueDeclaration(is_passing, exclusive or auto_delete, None if ttl_ms is None else max(ttl_ms, 1) / 1000)


DURABLE_QUEUE: Final = QueueDeclaration()
TRANSIENT_QUEUE: Final = QueueDeclaration(is_transient=True, has_one_consumer=True)
DECLARED_QUEUES: Final[dict[str, QueueDeclaration]] = {}
"""By queue: what this process has declared, whatever connection it did so by."""
