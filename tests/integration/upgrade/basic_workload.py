"""A client workload that uses only features of every release. Run it as ``python basic_workload.py ADDRESS``.

It also runs against old releases, so it imports only ``tq``. It checks the responses and prints the task IDs by
outcome.
"""

import json
import sys

from tq import Client, Retry, TaskSpec
from tq.errors import InvalidState, NotFound, QueueFull, StaleFence

QUEUES = ["mail", "images", "slow"]
RUNS = "running"


def populate(client: Client, name: str) -> dict[str, str]:
    """Create a task in each state, and purge one. ``name`` prefixes the queues and keys of this run."""
    mail, images, slow = (f"{name}-{queue}" for queue in QUEUES)
    retry = Retry(max_attempts=3, backoff_base=3_600, jitter=0)
    ids = {
        "completed": client.submit("work", b"1", queue=mail, priority=250, tags=["a"], headers={"from": "life"}).id,
        "dead": client.submit("work", b"2", queue=mail, priority=240, timeout=60).id,
        "scheduled": client.submit("work", b"3", queue=mail, priority=230, retry=retry).id,
        "released": client.submit("work", b"4", queue=mail, priority=220, unique=f"{name}-one").id,
        "delayed": client.submit("work", b"5", queue=slow, delay=3_600, expires_in=7_200).id,
        "expired": client.submit("work", b"6", queue=slow, expires_in=0.05).id,
        "cancelled": client.submit("work", b"7", queue=slow, deadline=7_200).id,
        "purged": client.submit("work", b"8", queue=slow).id,
        "pending": client.submit("other", b"9" * 5_000, queue=images, idempotency_key=f"{name}-two").id,
        RUNS: client.submit("work", b"0", queue=images).id,
    }
    assert client.submit("work", queue=mail, unique=f"{name}-one").id == ids["released"]
    assert client.submit("other", b"9" * 5_000, queue=images, idempotency_key=f"{name}-two").id == ids["pending"]

    session = client.register_worker(["work"], [mail, images], name=f"{name}-worker")
    first, second, third, fourth = session.claim(4, wait=10, queues=[mail])
    assert [grant.spec.payload for grant in (first, second, third, fourth)] == [b"1", b"2", b"3", b"4"]
    session.progress(first, 1, 2, "half")
    session.checkpoint(third, b"so far")
    session.heartbeat()
    assert session.complete(first, b"done") == "applied"
    session.fail(second, "Bad", permanent=True)
    session.fail(third, "Busy")
    session.release(fourth)
    try:
        session.complete((ids["released"], fourth.fence), b"late")
    except StaleFence:
        pass
    else:
        raise AssertionError("the broker accepted an outcome for a released task")
    (running,) = session.claim(1, wait=10, queues=[images])
    session.checkpoint(running, b"a part")

    assert client.cancel(ids["cancelled"]) == "cancelled"
    client.cancel(ids["purged"])
    client.purge(ids["purged"])
    try:
        client.get(ids["purged"])
    except NotFound:
        pass
    else:
        raise AssertionError("a purged task still exists")
    try:
        client.retry(ids["completed"])
    except InvalidState:
        pass
    else:
        raise AssertionError("a completed task was retried")
    bulk = client.submit_many([TaskSpec("work", queue=f"{name}-bulk") for _ in range(20)])
    client.cancel_many([task.id for task in bulk])
    assert client.purge_where(queue=f"{name}-bulk", limit=15).done == 15

    client.pause(mail, "the provider is down", by="ana")
    client.set_queue(slow, max_length=1, finished_keep=7_200, by="ana")
    try:
        client.submit("work", queue=slow)
    except QueueFull:
        pass
    else:
        raise AssertionError("a full queue accepted a task")
    assert client.wait(ids["expired"], 10).state == "expired"
    assert "paused" in client.explain(ids["released"]).why
    verify(client, ids)
    return ids


def verify(client: Client, ids: dict[str, str]) -> None:
    """Assert that all tasks are still in the states that ``populate`` left them in."""
    states = {"released": "pending", "delayed": "scheduled"}
    for label, id in ids.items():
        if label != "purged":
            assert client.get(id).state == states.get(label, label), f"{label}: {client.get(id)}"


if __name__ == "__main__":
    with Client(sys.argv[1]) as client:
        print(json.dumps(populate(client, "life")))
