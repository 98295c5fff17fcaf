"""Every finding of an embedded queue has a remedy for the application's owner, and counts only its own tasks."""

from types import SimpleNamespace

import attrs
import pytest

from tests.support.explanations import list_queue_problems
from tests.unit.diagnosis.sample_status import CHARGES, CLUSTER_TERMS, DEAD, HEALTHY_STATUS, MAIL, NODE, WORKER
from tq.client.models import QueuePause, QueueSettings
from tq.diagnosis.findings import format_fix
from tq.diagnosis.inspection import Inspection, list_problems
from tq.diagnosis.nodes import format_headline
from tq.diagnosis.rules import CODES
from tq.testing import memory_broker

NEED_SEVERAL_NODES = {
    *("not_formed", "no_majority", "node_down", "refused", "cut_off", "snapshot", "slow_disk", "joining"),
    *("time_zones", "versions", "removed", "slow_copy", "even", "peers", "waiting", "replicas_disagree"),
}
GROUP = {"type": "send", "name": "post", "error": "OSError", "count": 2, "example": "id", "tries": 10, "since": 1.0}
STUCK_CLEANUP = {"type": "sell", "obstacle": "paused", "count": 2, "example": "id"}
SCHEDULE = {"name": "nightly", "run": "id", "state": "running", "age": 90.0, "is_repeated": True}
LOST = {"name": "web-1", "heard_ms": 1_000, "running": 2}
BY_TYPE = [{"type": "send", "count": 4, "since": 1.0}, {"type": "print", "count": 3, "since": 2.0}]


def node(leader="n1", **fields):
    nodes = [{**NODE, "address": "embedded:/data/queue", **fields}]
    return {"status": {**HEALTHY_STATUS, "cluster": {"leader": leader}, "nodes": nodes}}


def queue(**fields):
    """Return a queue with 7 pending and 100 scheduled tasks."""
    return {"queues": [attrs.evolve(MAIL, scheduled=100, **fields)]}


def workers(*stats):
    return {"workers": [attrs.evolve(WORKER, stats=each) for each in stats]}


def outcomes(failed, completed):
    return {"recent_failed": failed, "recent_completed": completed}


# The code, the number of affected tasks, a part of the message, and the situation.
FINDINGS = [
    ("no_leader", 0, "restart the application", node(leader=None)),
    ("disk", 0, "schedules", node(disk_is_low=True)),
    ("clock", 0, "clock", node(log_time_ahead_ms=86_400_000)),
    ("warning", 0, "expires", node(warnings=["a key expires"])),
    ("corrupt", 0, "tq restore", node(corrupt_nodes={"n1": "bad page"})),
    ("no_worker", 7, "restart the application", queue() | workers()),
    ("no_worker", 14, "restart the application", {"queues": [MAIL, attrs.evolve(MAIL, name="sms")]} | workers()),
    ("no_worker", 7, "`queues`", queue(name="sms")),
    ("no_worker", 7, "7 tasks", queue(ready_types=("print",))),
    ("no_worker", 3, "3 tasks", queue(ready_types=("send", "print"), more={"ready_by_type": BY_TYPE})),
    ("no_worker", 1, "at least 1", queue(ready_types=("send", "print"))),  # The broker is older.
    ("behind", 7, "`concurrency`", queue(oldest_ready_age=301.0)),
    ("behind", 5, "5 tasks", queue(oldest_ready_age=301.0, blocked=2)),
    ("queue_full", 107, "`concurrency`", queue(settings=QueueSettings(max_length=107))),
    ("paused", 0, "tq queues resume", queue(settings=QueueSettings(paused=QueuePause("ann", 5.0)))),
    ("limited", 2, "tq explain", queue(blocked=2, oldest_stalled_id="id", oldest_stalled_age=301.0)),
    ("diverged", 2, "tq resolve", queue(diverged=2)),
    ("error_pause", 2, "tq explain", queue(diverged=2, more={"error_pauses": [GROUP]})),
    ("failing_steps", 2, "tq explain", queue(more={"failing_steps": [GROUP]})),
    ("bug", 2, "tq explain", queue(more={"bugs": [GROUP]})),
    ("stuck_cleanup", 2, "--skip-cleanup", queue(more={"stuck_cleanups": [STUCK_CLEANUP]})),
    ("shared_key", 2, "tq explain", queue(more={"shared_keys": [GROUP]})),
    ("retrying_key", 2, "tq explain", queue(more={"retrying_keys": {**GROUP, "key": "k", "waiting": "id"}})),
    ("schedule_blocked", 1, "tq explain", queue(more={"blocked_schedules": [SCHEDULE]})),
    ("schedule_blocked", 1, "tq explain", queue(more={"blocked_schedules": [SCHEDULE | {"is_retrying": True}]})),
    ("dead", 2, "tq list", queue(dead=2)),
    ("dead", 412, "tq retry", {"failures": [DEAD]}),
    ("failing", 9, "tq failures", {"failures": [attrs.evolve(CHARGES, dead=0, retrying=9)]}),
    ("rejected", 2, "tq limits", {"limits": [SimpleNamespace(name="api", waiting=2, rejections=3, error=None)]}),
    ("blocked", 0, "application's log", workers({"blocked_ms": 9_000})),
    ("stuck", 2, "restart the application", workers({"stuck": 2})),
    ("stuck", 2, "reduces", workers({"stuck": 2, "stuck_slots": 1})),
    ("stuck", 2, "all slots available", workers({"stuck": 2, "stuck_slots": 0})),
    ("failing_worker", 20, "restart the application", workers(outcomes(20, 1), outcomes(0, 20))),
    ("worker_lost", 2, "application's log", {"status": node()["status"] | {"lost_workers": [LOST]}}),
]


def test_table_has_every_code():
    assert {code for code, *_rest in FINDINGS} == {*CODES, "failing"} - NEED_SEVERAL_NODES


@pytest.mark.parametrize(("code", "count", "part", "situation"), FINDINGS)
def test_finding_addresses_the_owner_and_counts_its_own_tasks(code, count, part, situation):
    data = node() | queue() | workers({}) | situation
    (problem,) = list_problems(**data)
    message = f"{problem}{format_fix(problem)}"
    assert (problem.code, problem.count) == (code, count)
    assert part in message.lower()
    assert not CLUSTER_TERMS.search(
        f"{message} {format_headline(data['status'])} {Inspection(data['status']).list_gaps()}"
    )


def test_cluster_gives_each_kind_of_worker_its_own_remedy():
    problems = list_problems(HEALTHY_STATUS, [], **workers({"stuck": 1}, {"stuck": 1, "embedded": 1}))
    assert [problem.command for problem in problems] == ["tq workers", ""]


@pytest.mark.parametrize(
    ("submissions", "count", "is_exact"),
    [
        ([("print", {})] * 3, 3, True),
        ([("print", {"priority": 1}), ("print", {"priority": 200})], 2, True),
        ([("print", {}), ("fax", {}), ("print", {"delay": 3600})], 2, True),
        ([("print", {"order_key": "a"})] * 3, 1, False),
    ],
)
def test_broker_counts_the_tasks_of_unserved_types(submissions, count, is_exact):
    with memory_broker() as broker:
        for type_, options in [("send", {})] * 5 + submissions:
            broker.client.submit(type_, b"", queue="mail", **options)
        (problem,) = list_queue_problems(broker.client.queues()[0], [WORKER])
    assert (problem.count, "at least" not in problem.text) == (count, is_exact)
