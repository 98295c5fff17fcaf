"""What a client can have done at a broker since 0.2.0, beside ``life.py``: ``python life_of_workflows.py ADDRESS``.

As ``life.py`` it imports nothing but ``tq``, since the tests run it with released code, too. ``live`` leaves workflows
in the middle of their work, schedules, limits, keys, notes and the audit of all that; ``look`` says whether they are
as they were left, and ``go_on`` brings them to their end.
"""

from __future__ import annotations

import json
import sys
from uuid import uuid4

from tq import After, Client, Debounce, GroupSpec, TaskSpec, Unique

HOUR_S = 3_600


def live(client: Client, name: str) -> dict[str, str]:
    """``name`` keeps the queues and keys of two lives apart. Returns ids by what became of them."""
    queue = f"{name}-flow"
    session = client.register_worker(["part"], [queue], name=f"{name}-flow-worker")

    def run(count: int) -> list[str]:
        """Each completes with its own payload."""
        done: list[str] = []
        while len(done) < count:
            grants = session.claim(count - len(done), wait=10)
            assert grants, f"{count - len(done)} tasks do not come"
            for grant in grants:
                assert session.complete(grant, grant.spec.payload) == "applied"
                done.append(grant.id)
        return done

    # a chain whose first step completed, and one whose first step failed for good
    first = client.submit("part", b"1", queue=queue).id
    assert run(1) == [first]
    second = client.submit("part", b"2", queue=queue, depends_on=[After(first, result_to="")], delay=HOUR_S).id
    third = client.submit("part", b"3", queue=queue, depends_on=[second]).id
    dead = client.submit("part", b"4", queue=queue).id
    [grant] = session.claim(1, wait=10)
    session.fail(grant, "Bad", permanent=True)
    skipped = client.submit("part", b"5", queue=queue, depends_on=[dead]).id

    # a group of which one member is done, one waits and one will come; and what follows it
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

    # limits, turns and keys of tasks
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
    ran = client.run_cron(f"{name}-nightly")
    assert run(1) == [ran]

    client.change_notes([("set", f"{name}-note", b"remembered", HOUR_S), ("count", f"{name}-count", "one", HOUR_S)])
    key = client.create_key(f"{name}-key", "viewer", queues=[queue])
    client.rotate_key(key.id)
    client.revoke_key(client.create_key(f"{name}-leaked", "app").id)
    ids = {
        "completed": first, "scheduled": second, "waiting": third, "dead": dead, "skipped": skipped, "running": group,
        "member": members[1], "then": then, "pending": limited[0], "replaced": replaced, "late": late,
    }  # fmt: skip
    look(client, name, ids)
    return ids


def look(client: Client, name: str, ids: dict[str, str]) -> None:
    """Whether all is as ``live`` left it."""
    states = {"member": "scheduled", "then": "waiting", "replaced": "cancelled", "late": "scheduled"}
    for what, id in ids.items():
        found = client.group(id) if what == "running" else client.get(id)
        assert found.state == states.get(what, what), f"{what}: {found}"
    group = client.group(ids["running"])
    assert (group.total, group.members["completed"], group.is_open) == (2, 1, True), group
    assert {cron.name for cron in client.crons()} >= {f"{name}-nightly", f"{name}-rare"}
    assert client.get_cron(f"{name}-rare").paused is not None
    assert client.notes([f"{name}-note"])[1] == [b"remembered"]
    assert {key.name: key.ended_at is None for key in client.list_keys() if key.name.startswith(name)} == {
        f"{name}-key": True, f"{name}-leaked": False,
    }  # fmt: skip
    assert client.audit(limit=5)
    settings = next(queue for queue in client.queues() if queue.name == f"{name}-limited")
    assert settings.length == 4, settings


def go_on(client: Client, name: str, ids: dict[str, str]) -> None:
    """The workflows end as they would have at the broker that has taken them."""
    queue = f"{name}-flow"
    client.submit_groups([], [GroupSpec(ids["running"])])  # closed: nothing more comes
    assert client.retry(ids["dead"]) == "pending"
    session = client.register_worker(["part"], [queue], name=f"{name}-goes-on")
    [grant] = session.claim(1, wait=10)
    assert grant.id == ids["dead"]
    assert session.complete(grant) == "applied"
    [grant] = session.claim(1, wait=10)
    assert grant.id == ids["skipped"], "what was skipped comes back with what it waited for"
    assert session.complete(grant) == "applied"


if __name__ == "__main__":
    with Client(sys.argv[1]) as client:
        print(json.dumps(live(client, "flows")))
