"""A client workload for the features added in 0.2.0. Run it as ``python workflow_workload.py ADDRESS``.

It also runs against old releases, so it imports only ``tq``. ``populate`` creates unfinished workflows, schedules,
limits, API keys, notes and audit records. ``verify`` checks that they are unchanged, and ``finish`` continues the
workflows.
"""

import json
import sys
from uuid import uuid4

from tq import After, Client, Debounce, GroupSpec, TaskSpec, Unique

HOUR_S = 3_600


def populate(client: Client, name: str) -> dict[str, str]:
    """Create the state and return IDs by outcome. ``name`` prefixes the queues and keys of this run."""
    queue = f"{name}-flow"
    session = client.register_worker(["part"], [queue], name=f"{name}-flow-worker")

    def run(count: int) -> list[str]:
        """Claim ``count`` tasks and complete each with its payload as the result."""
        completed: list[str] = []
        while len(completed) < count:
            grants = session.claim(count - len(completed), wait=10)
            assert grants, f"{count - len(completed)} tasks were not granted"
            for grant in grants:
                assert session.complete(grant, grant.spec.payload) == "applied"
                completed.append(grant.id)
        return completed

    # One chain whose first task completed, and one whose first task is dead.
    first = client.submit("part", b"1", queue=queue).id
    assert run(1) == [first]
    second = client.submit("part", b"2", queue=queue, depends_on=[After(first, result_to="")], delay=HOUR_S).id
    third = client.submit("part", b"3", queue=queue, depends_on=[second]).id
    dead = client.submit("part", b"4", queue=queue).id
    [grant] = session.claim(1, wait=10)
    session.fail(grant, "Bad", permanent=True)
    skipped = client.submit("part", b"5", queue=queue, depends_on=[dead]).id

    # An open group with one completed and one scheduled member, and a task that depends on the group.
    group, members = str(uuid4()), [str(uuid4()) for _ in range(2)]
    then = str(uuid4())
    client.submit_groups(
        [
            TaskSpec("part", b"6", queue=queue, id=members[0]),
            TaskSpec("part", b"7", queue=queue, id=members[1], delay=HOUR_S),
            TaskSpec("part", b"8", queue=queue, id=then, depends_on=[After(group, result_to="")]),
        ],
        [GroupSpec(group, members, name=f"{name}-group", open_for=HOUR_S)],
    )
    assert run(1) == [members[0]]

    # Queue limits, fairness, ordering and deduplication.
    client.set_queue(f"{name}-limited", concurrency=2, rate="50/s", wait_max=60, by="ana")
    limited = [
        client.submit(
            "part", queue=f"{name}-limited", concurrency_key="disk", concurrency=1, fair_key=key, order_key=key
        ).id
        for key in ("a", "b")
    ]
    once = client.submit("part", queue=f"{name}-limited", unique=Unique(f"{name}-once", seconds=HOUR_S)).id
    assert client.submit("part", queue=f"{name}-limited", unique=Unique(f"{name}-once", seconds=HOUR_S)).id == once
    replaced = client.submit("part", queue=f"{name}-limited", unique=Debounce(f"{name}-late", HOUR_S)).id
    late = client.submit("part", queue=f"{name}-limited", unique=Debounce(f"{name}-late", HOUR_S)).id

    client.set_cron(f"{name}-nightly", "0 3 * * *", "part", b"9", tz="Europe/Berlin", queue=queue, by="ana")
    client.set_cron(f"{name}-rare", "@yearly", "part", queue=queue, overlap="queue")
    client.pause_cron(f"{name}-rare", by="ben")
    cron_task = client.run_cron(f"{name}-nightly")
    assert run(1) == [cron_task]

    update_key_values = (
        getattr(client, "update_key_values", None) or client.change_notes
    )  # Old releases run this file too.
    update_key_values([("set", f"{name}-note", b"remembered", HOUR_S), ("count", f"{name}-count", "one", HOUR_S)])
    key = client.create_key(f"{name}-key", "viewer", queues=[queue])
    client.rotate_key(key.id)
    client.revoke_key(client.create_key(f"{name}-leaked", "app").id)
    ids = {
        "completed": first,
        "scheduled": second,
        "waiting": third,
        "dead": dead,
        "skipped": skipped,
        "running": group,
        "member": members[1],
        "then": then,
        "pending": limited[0],
        "replaced": replaced,
        "late": late,
    }
    verify(client, name, ids)
    return ids


def verify(client: Client, name: str, ids: dict[str, str]) -> None:
    """Assert that everything is still as ``populate`` left it."""
    states = {"member": "scheduled", "then": "waiting", "replaced": "cancelled", "late": "scheduled"}
    for label, id in ids.items():
        info = client.group(id) if label == "running" else client.get(id)
        assert info.state == states.get(label, label), f"{label}: {info}"
    group = client.group(ids["running"])
    assert (group.total, group.members["completed"], group.is_open) == (2, 1, True), group
    assert {cron.name for cron in client.crons()} >= {f"{name}-nightly", f"{name}-rare"}
    assert client.get_cron(f"{name}-rare").paused is not None
    get_key_values = getattr(client, "get_key_values", None) or client.notes
    assert get_key_values([f"{name}-note"])[1] == [b"remembered"]
    assert {key.name: key.ended_at is None for key in client.list_keys() if key.name.startswith(name)} == {
        f"{name}-key": True,
        f"{name}-leaked": False,
    }
    assert client.audit(limit=5)
    settings = next(queue for queue in client.queues() if queue.name == f"{name}-limited")
    assert settings.length == 4, settings


def finish(client: Client, name: str, ids: dict[str, str]) -> None:
    """Continue the workflows, and check that they behave as on the broker that accepted them."""
    queue = f"{name}-flow"
    client.submit_groups([], [GroupSpec(ids["running"])])  # Close the group.
    assert client.retry(ids["dead"]) == "pending"
    session = client.register_worker(["part"], [queue], name=f"{name}-goes-on")
    [grant] = session.claim(1, wait=10)
    assert grant.id == ids["dead"]
    assert session.complete(grant) == "applied"
    [grant] = session.claim(1, wait=10)
    assert grant.id == ids["skipped"], "retrying a task must revive its skipped dependents"
    assert session.complete(grant) == "applied"


if __name__ == "__main__":
    with Client(sys.argv[1]) as client:
        print(json.dumps(populate(client, "flows")))
