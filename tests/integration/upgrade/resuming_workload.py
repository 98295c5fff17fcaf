"""Checks that an upgrade changes nothing that a client can see. Run it as ``python resuming_workload.py ADDRESS KIND``.

It needs the client of 0.14.0, which works with the brokers of all releases. It populates the broker, prints the IDs,
and waits for a line on standard input, which means that the broker has been upgraded. ``KIND`` is ``workflows`` if the
old broker has them.
"""

import json
import sys

import attrs
import basic_workload
import workflow_workload

from tq import Client

UNSTABLE_QUEUE_FIELDS = (
    "oldest_ready_age",
    "ready_types",
    "more",
    "blocked",
    "oldest_blocked_id",
    "oldest_blocked_age",
    "oldest_stalled_id",
    "oldest_stalled_age",
)
"""These fields depend on the time, or old brokers do not report them."""
STATES = {"pending", "scheduled", "running", "completed", "dead", "cancelled", "expired"}


def read_tasks(client: Client) -> dict[str, object]:
    """Return all tasks by ID, without the fields that depend on where and when they were read.

    Only attempt errors are included, because old releases do not report other errors.
    """
    by_id = {}
    for task in client.list_all():
        info = client.get(task.id)
        error = info.error if any(attempt.error for attempt in info.history) else None
        by_id[task.id] = attrs.evolve(info, index=0, progress=None, progress_known=True, error=error)
    return by_id


def read_queues_and_workers(client: Client) -> list[object]:
    queues = [attrs.evolve(queue, **dict.fromkeys(UNSTABLE_QUEUE_FIELDS)) for queue in client.queues()]
    return [*queues, *(worker.name for worker in client.workers())]


def main(address: str, kind: str) -> None:
    with Client(address) as client:
        flows = workflow_workload.populate(client, "before") if kind == "workflows" else None
        ids = basic_workload.populate(client, "before")
        session = client.register_worker(["work"], ["held"], name="holds")
        client.submit("work", b"x", queue="held")
        [held] = session.claim(1, wait=10)
        session.checkpoint(held, b"a part")
        tasks, queues_and_workers = read_tasks(client), read_queues_and_workers(client)
        assert {task.state for task in tasks.values()} >= STATES
        print(json.dumps([ids, flows]), flush=True)

        input()
        after = read_tasks(client)
        assert after == tasks, [
            (tasks.get(id), after.get(id)) for id in tasks | after if tasks.get(id) != after.get(id)
        ]
        assert read_queues_and_workers(client) == queues_and_workers
        assert session.complete(held, b"done by both") == "applied"


if __name__ == "__main__":
    main(*sys.argv[1:])
