"""Ends unlimited waits on an embedded queue whose last worker has stopped.

After SIGTERM, a server waits for its open requests, but its worker takes no more tasks. A request that waits for a task
would therefore prevent the restart that could run the task.
"""

from typing import Final

from tq import limits, portability
from tq.errors import WaitTimeout
from tq.protocol.addresses import is_embedded

CHECK_INTERVAL_MS: Final = 3_000

UNSERVED: Final[set[str]] = set()
"""The addresses of those queues. ``WorkerWatch`` maintains the set."""
portability.call_in_forked_child(UNSERVED.clear)


def longest_request_ms(address: str | None) -> int:
    """Return how long the broker may hold one request of a wait."""
    return CHECK_INTERVAL_MS if is_embedded(address) else limits.WAIT_MS_MAX


def raise_if_unserved(address: object) -> None:
    if isinstance(address, str) and address in UNSERVED:
        raise WaitTimeout(
            "stopped waiting for a task, because this process's embedded worker has stopped and the queue has no "
            "other worker. The task stays in the queue, and runs when the application starts again."
        )
