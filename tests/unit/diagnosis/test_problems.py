"""Tests for which conditions count as problems, and for their order."""

import shlex
from typing import Any

import attrs
import pytest

from tests.unit.diagnosis.sample_status import CHARGES, DEAD, HEALTHY_STATUS, MAIL, NODE, TYPO, WORKER
from tq.client.models import History, QueuePause, QueueSettings
from tq.diagnosis.inspection import list_problems


def codes(status: Any = HEALTHY_STATUS, queues: Any = (), workers: Any = (WORKER,), failures: Any = ()) -> list[str]:
    return [problem.code for problem in list_problems(status, queues, workers, failures)]


def test_normal_activity_is_not_a_problem() -> None:
    busy = attrs.evolve(MAIL, running=4, scheduled=10_000, completed=9)
    assert codes(queues=[busy]) == []
    assert codes(failures=[attrs.evolve(DEAD, dead=0)]) == [], "a pending retry is not a problem"


@pytest.mark.parametrize(
    ("change", "workers", "code"),
    [
        ({}, (), "no_worker"),
        ({"ready_types": ("send", "print")}, (WORKER,), "no_worker"),
        ({"ready_types": ("send",)}, (WORKER,), None),
        ({}, None, None),  # The workers are unknown.
        ({"oldest_ready_age": 301.0}, (WORKER,), "behind"),
        (
            {"oldest_ready_age": 301.0, "blocked": 7, "oldest_stalled_id": "id", "oldest_stalled_age": 301.0},
            (WORKER,),
            "limited",
        ),
        ({"blocked": 7, "oldest_stalled_id": "id", "oldest_stalled_age": 299.0}, (WORKER,), None),
        ({"settings": QueueSettings(max_length=7)}, (WORKER,), "queue_full"),
        ({"settings": QueueSettings(max_length=8), "waiting": 9, "asleep": 9}, (WORKER,), None),
        ({"settings": QueueSettings(paused=QueuePause("ann", 5.0, "holidays"))}, (), "paused"),
        ({"settings": QueueSettings(paused=QueuePause("ann", 5.0)), "pending": {}}, (), None),
    ],
)
def test_queue_problems_are_detected(change: dict[str, Any], workers: Any, code: str | None) -> None:
    assert codes(queues=[attrs.evolve(MAIL, **change)], workers=workers) == ([] if code is None else [code])


@pytest.mark.parametrize(
    ("status", "code"),
    [
        ({**HEALTHY_STATUS, "cluster": {"leader": None}}, "no_leader"),
        ({**HEALTHY_STATUS, "cluster": {"leader": None, "waits": "n2"}}, "not_formed"),
        ({**HEALTHY_STATUS, "nodes": [{**NODE, "disk_is_low": True}]}, "disk"),
        ({**HEALTHY_STATUS, "nodes": [NODE, {**NODE, "version": "1.9"}]}, "versions"),
        ({**HEALTHY_STATUS, "nodes": [{**NODE, "log_time_ahead_ms": 86_400_000}]}, "clock"),
        ({**HEALTHY_STATUS, "nodes": [NODE, NODE, {"id": "n3", "reachable": False, "reason": "silence"}]}, "node_down"),
    ],
)
def test_node_problems_are_detected(status: Any, code: str) -> None:
    assert codes(status) == [code]


@pytest.mark.parametrize(("p99_ms", "needs_fast_profile"), [(40, True), (61, False), (2_000, False)])
def test_slow_syncs_mention_the_cpu_and_only_a_profile_that_is_set(p99_ms: int, needs_fast_profile: bool) -> None:
    slow = {**NODE, "raft": {"election_is_short": True, "sync_p50_ms": 0.4, "sync_p99_ms": p99_ms}}
    (problem,) = list_problems({**HEALTHY_STATUS, "nodes": [slow, NODE, NODE]}, (), (WORKER,), ())
    assert ("CPU" in problem.action, "profile" in problem.action) == (True, needs_fast_profile)


def test_slow_disk_is_not_an_election_problem_on_a_single_node() -> None:
    slow = {**NODE, "raft": {"election_is_short": True}}
    assert codes({**HEALTHY_STATUS, "nodes": [slow]}) == []
    assert codes({**HEALTHY_STATUS, "nodes": [slow, NODE, NODE]}) == ["slow_disk"]


def test_dead_tasks_are_reported_with_a_retry_command() -> None:
    (problem,) = list_problems(HEALTHY_STATUS, [attrs.evolve(MAIL, dead=412)], (WORKER,), [DEAD])
    assert str(problem) == "412 dead tasks: Away in shop/mail.py:send"
    assert (
        problem.command
        == "tq retry --state dead --queue mail --type send --error smtplib.Away --place shop/mail.py:send"
    )
    (problem,) = list_problems(HEALTHY_STATUS, [attrs.evolve(MAIL, dead=1)], (WORKER,), None)
    assert str(problem) == "1 dead task in queue mail"


@pytest.mark.parametrize("change", [{}, {"dead": 1, "pending": {}}, {"settings": QueueSettings(max_length=1)}])
def test_names_in_commands_are_shell_quoted(change: dict[str, Any]) -> None:
    queue = attrs.evolve(MAIL, name="mail; reboot", **change)
    for problem in list_problems(HEALTHY_STATUS, [queue], [attrs.evolve(WORKER, queues=())], None):
        assert shlex.split(problem.command).count("mail; reboot") == 1, problem.command


@pytest.mark.parametrize(("compensated", "can_retry"), [(1, True), (412, False)])
def test_a_retry_is_not_recommended_for_compensated_tasks(compensated: int, can_retry: bool) -> None:
    (problem,) = list_problems(HEALTHY_STATUS, [MAIL], (WORKER,), [attrs.evolve(DEAD, compensated=compensated)])
    assert "tq run-again" in problem.text
    assert problem.command.startswith("tq retry") is bool(problem.tasks) is can_retry


def test_urgent_problems_come_first() -> None:
    assert codes(queues=[attrs.evolve(MAIL, name="print")], failures=[DEAD]) == ["no_worker", "dead"]


def recent_history(**rates: tuple[float, float, float]) -> History:
    return History(10.0, 0.0, (), (), (), (), (), (), rates)


@pytest.mark.parametrize(
    ("queues", "failures", "pay", "worst"),
    [
        ([TYPO], [CHARGES], (5.0, 4.1, 0.9), ["now dead pay", "now no_worker emial"]),
        (
            [TYPO],
            [attrs.evolve(CHARGES, lately=(700, 0, 0, 0))],
            (5.0, 5.0, 0.0),
            ["today dead pay", "now no_worker emial"],
        ),
        ([TYPO], [attrs.evolve(CHARGES, dead=3, lately=(3,))], None, ["now no_worker emial", "today dead pay"]),
        # A failure rate of one in a thousand is normal.
        ([], [CHARGES], (900.0, 999.0, 1.0), ["today dead pay"]),
        ([], [attrs.evolve(CHARGES, dead=0, retrying=700)], (5.0, 4.1, 0.9), ["now failing pay"]),
        ([], [attrs.evolve(CHARGES, dead=0, retrying=700)], (900.0, 999.0, 1.0), []),
        # More tasks are affected, or equally many for longer.
        (
            [attrs.evolve(TYPO, pending={"normal": 900})],
            [CHARGES],
            (5.0, 4.1, 0.9),
            ["now no_worker emial", "now dead pay"],
        ),
        (
            [attrs.evolve(TYPO, pending={"normal": 700})],
            [CHARGES],
            (5.0, 4.1, 0.9),
            ["now no_worker emial", "now dead pay"],
        ),
    ],
)
def test_problems_are_ranked_by_affected_tasks(queues: Any, failures: Any, pay: Any, worst: list[str]) -> None:
    problems = list_problems(
        HEALTHY_STATUS, queues, (WORKER,), failures, recent_history(**({} if pay is None else {"pay": pay}))
    )
    assert [f"{problem.urgency} {problem.code} {problem.about}" for problem in problems] == worst


def test_cluster_outage_outranks_task_problems() -> None:
    assert codes({**HEALTHY_STATUS, "cluster": {"leader": None}}, [TYPO], failures=[CHARGES]) == [
        "no_leader",
        "dead",
        "no_worker",
    ]


def test_missing_workers_are_reported_once() -> None:
    waiting = [
        MAIL,
        attrs.evolve(MAIL, name="print", oldest_ready_at=50.0),
        attrs.evolve(MAIL, name="idle", pending={}),
    ]
    (problem,) = list_problems(HEALTHY_STATUS, waiting, ())
    assert str(problem) == "No worker is connected, and 14 tasks are pending in 2 queues"
    assert problem.since == 50.0


@pytest.mark.parametrize(
    ("own", "peers", "peer_queues", "is_named"),
    [
        ((0, 10), (20, 1), WORKER.queues, True),
        ((0, 9), (20, 0), WORKER.queues, False),
        ((30, 20), (20, 0), WORKER.queues, False),
        ((0, 50), (20, 20), WORKER.queues, False),
        ((0, 50), (0, 0), WORKER.queues, False),
        ((0, 50), (20, 0), ("other",), False),
    ],
)
def test_worker_is_named_if_it_recently_failed_what_a_peer_completes(own, peers, peer_queues, is_named) -> None:
    def stats(completed: int, failed: int) -> dict[str, int]:
        return {"completed": 10**6, "failed": failed, "recent_completed": completed, "recent_failed": failed}

    peer = attrs.evolve(WORKER, name="w2", queues=peer_queues, stats=stats(*peers))
    problems = list_problems(HEALTHY_STATUS, (), [attrs.evolve(WORKER, stats=stats(*own)), peer], ())
    assert [(p.code, p.urgency, p.about) for p in problems] == [("failing_worker", "today", "w1")] * is_named


def test_worker_with_a_blocked_event_loop_is_an_urgent_problem() -> None:
    worker = attrs.evolve(WORKER, stats={"blocked_ms": 42_000, "blocked_loop": "asyncio"})
    (problem,) = list_problems(HEALTHY_STATUS, (), [worker], ())
    assert (problem.code, problem.about) == ("blocked", "w1")
    assert "asyncio" in problem.text


@pytest.mark.parametrize(
    ("other", "orders", "settings", "is_named"),
    [
        ({}, [("bulk", "mail")], {}, True),
        ({"pending": {}}, [("bulk", "mail")], {}, False),
        ({"blocked": 7}, [("bulk", "mail")], {}, False),
        ({"settings": QueueSettings(paused=QueuePause("ann", 5.0))}, [("bulk", "mail")], {}, False),
        ({}, [("mail", "bulk")], {}, False),
        ({}, [("bulk", "mail"), ("mail",)], {}, False),
        ({}, [("bulk", "mail")], {"wait_max": 60}, False),
    ],
)
@pytest.mark.parametrize("info", [{}, {"shares_slots": True}])
def test_starving_queue_names_the_busy_queues_that_its_workers_prefer(other, orders, settings, is_named, info) -> None:
    is_named = is_named and not info
    mail = attrs.evolve(MAIL, oldest_ready_age=301.0, settings=QueueSettings(**settings))
    workers = [attrs.evolve(WORKER, queues=order, info=info) for order in orders]
    problems = list_problems(HEALTHY_STATUS, [mail, attrs.evolve(MAIL, name="bulk", **other)], workers)
    (problem,) = [problem for problem in problems if problem.code == "behind"]
    assert ("bulk" in problem.text, "--max-wait" in problem.text) == (is_named, is_named)
