"""Tests for schedules on a broker with a virtual clock: each time runs once, and late runs follow the misfire
policy.
"""

from typing import Any

import attrs
import pytest
import structlog

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import SESSION, BrokerRig, Peer, complete, cron_task, task_id
from tq import limits
from tq.auth.permissions import Permission, QueueScope
from tq.broker.handlers import reads
from tq.broker.leader.services.tick_crons import DUE_TIMES_PER_COMMAND, next_cron_command
from tq.errors import Conflict, InvalidRequest, NotFound, PayloadTooLarge, PermissionDenied, Unsupported, from_wire
from tq.protocol import messages as m
from tq.statemachine.commands import CronMove, CronTick
from tq.statemachine.schedules.crons import Schedule
from tq.statemachine.schedules.schedule_spec import ScheduleSpec

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
ID = task_id(9)


def cron(expression: str = "* * * * *", next_ms: int | None = 0, **more: Any) -> Schedule:
    return Schedule("c", ScheduleSpec(expression, cron_task(), **more), 5, next_ms, True, "ana", True, 0, 0)


# ---- choosing the command ------------------------------------------------------------------------------


def test_due_time_runs_and_sets_the_next() -> None:
    assert next_cron_command(cron(), 20, ID) == CronTick("c", 5, 0, MINUTE_MS, ID)
    assert next_cron_command(cron(end_ms=MINUTE_MS - 1), 20, ID) == CronTick("c", 5, 0, None, ID)


def test_new_schedule_first_computes_its_next_time() -> None:
    new = attrs.evolve(cron("0 3 * * *"), is_next_known=False, next_ms=20)
    assert next_cron_command(new, 4 * HOUR_MS, ID) == CronMove("c", 5, 20, 3 * HOUR_MS, 0)


def missed(one: Schedule, now_ms: int) -> tuple[list[int], int]:
    """Return the times that run now, over consecutive proposals, and the number of skipped times."""
    ran, left_out = [], 0
    while one.next_ms is not None and one.next_ms <= now_ms:
        command = next_cron_command(one, now_ms, ID)
        if isinstance(command, CronTick):
            ran.append(command.time)
        else:
            left_out += command.missed
        one = attrs.evolve(one, next_ms=command.next)
    return ran, left_out


def test_last_missed_run_is_caught_up() -> None:
    hourly = cron("0 * * * *")
    assert missed(hourly, 5 * HOUR_MS + 30 * MINUTE_MS) == ([5 * HOUR_MS], 5)
    assert missed(hourly, 5 * HOUR_MS + 20) == ([5 * HOUR_MS], 5)  # That run is not late.
    assert missed(
        attrs.evolve(hourly, plan=attrs.evolve(hourly.plan, misfire="skip")), 5 * HOUR_MS + 30 * MINUTE_MS
    ) == ([], 6)


def test_run_within_the_grace_period_is_not_missed() -> None:
    assert missed(cron("*/20 * * * * *", misfire="skip"), MINUTE_MS) == ([0, 20_000, 40_000, MINUTE_MS], 0)
    assert missed(cron(misfire="skip", grace_ms=HOUR_MS), 2 * MINUTE_MS) == ([0, MINUTE_MS, 2 * MINUTE_MS], 0)


@pytest.mark.parametrize("expression", ["@every 1s", "* * * * * *"])
def test_catching_up_all_runs_is_limited(expression: str) -> None:
    every_second = cron(expression, misfire="all", grace_ms=0)
    assert missed(every_second, 50_500) == ([n * 1_000 for n in range(51)], 0)
    count = 2 * DUE_TIMES_PER_COMMAND + 7
    ran, left_out = missed(every_second, count * 1_000 + 500)
    assert len(ran) == limits.CRON_MISSED_MAX
    assert len(ran) + left_out == count + 1
    assert ran[-1] == count * 1_000


def test_long_grace_period_is_limited_too() -> None:
    for misfire in ("once", "skip", "all"):
        ran, left_out = missed(cron("@every 1s", misfire=misfire, grace_ms=HOUR_MS), 1_000_000)
        assert (len(ran), ran[-1], left_out) == (limits.CRON_MISSED_MAX, 1_000_000, 901)


def test_month_of_missed_seconds_is_skipped_in_one_command() -> None:
    month_ms = 30 * 24 * HOUR_MS
    every_second = cron("@every 1s", misfire="skip", grace_ms=0)
    first = next_cron_command(every_second, month_ms, ID)
    assert first == CronMove(
        "c", 5, 0, month_ms - DUE_TIMES_PER_COMMAND * 1_000, month_ms // 1_000 - DUE_TIMES_PER_COMMAND
    )
    assert missed(every_second, month_ms) == ([month_ms], month_ms // 1_000)
    ended = attrs.evolve(every_second, plan=attrs.evolve(every_second.plan, end_ms=HOUR_MS))
    assert missed(ended, month_ms) == ([], HOUR_MS // 1_000 + 1)


# ---- with a real broker --------------------------------------------------------------------------------


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def set_cron(peer: Peer, name: str = "nightly", expression: str = "@every 10s", **more: Any) -> dict[str, Any]:
    plan = {"expression": expression, "task": cron_task()} | more
    reply: m.SetCronReply = peer.call(m.SetCron, new_operation(peer), name, "set", {"plan": plan, "by": "ana"})
    assert reply.cron is not None
    return reply.cron


def new_operation(peer: Peer) -> bytes:
    return peer.rig.random.bytes(16)


def shown(peer: Peer, name: str = "nightly") -> dict[str, Any]:
    (row,) = peer.call(m.Crons, name).crons
    return dict(row)


def runs(peer: Peer) -> list[int]:
    """Return the scheduled times for which tasks exist, earliest first."""
    tasks = peer.call(m.ListTasks, {}, 100, None, 0, False, True).tasks
    return [int(peer.get(task["id"], parts=1)["headers"]["tq-scheduled-at"]) for task in tasks]


def test_schedule_runs_by_log_time(rig: BrokerRig) -> None:
    peer = rig.connect()
    now_ms = rig.broker.replica.log_time.now_ms()
    first_ms = now_ms - now_ms % 10_000 + 10_000
    assert set_cron(peer, overlap="allow")["next"][:2] == [first_ms, first_ms + 10_000]
    rig.advance_ms(35_000)
    assert runs(peer) == [first_ms + n * 10_000 for n in range(len(runs(peer)))]
    assert len(runs(peer)) in (3, 4)
    actual = shown(peer)
    assert actual["runs"] == len(runs(peer))
    assert actual["last_state"] == "pending"
    assert actual["next"][0] == actual["next_ms"] == actual["last_ms"] + 10_000


def test_worker_receives_the_scheduled_time(rig: BrokerRig) -> None:
    peer = rig.connect()
    set_cron(peer, expression="@every 2s")
    session = peer.register()
    rid = peer.send_claim(session, 1, wait_ms=20_000)
    rig.advance_ms(2_100)
    (grant,) = peer.reply(rid).grants
    peer.report(session, complete(grant))
    assert shown(peer)["last_state"] == "completed"


def test_each_time_runs_once_across_restarts_and_clock_changes(rig: BrokerRig) -> None:
    peer = rig.connect()
    set_cron(peer, overlap="allow")
    for n in range(6):
        rig.advance_ms(17_000)
        if n % 2:
            rig.clock.jump_wall_ms(-15_000)
        rig.restart()
    peer = rig.connect()
    actual = runs(peer)
    assert len(actual) >= 4
    assert actual == sorted(set(actual))


def test_outage_is_logged_once(rig: BrokerRig) -> None:
    peer = rig.connect()
    set_cron(peer, expression="* * * * * *")
    rig.advance_ms(2_000)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    peer.report(session, complete(grant))
    ran = shown(peer)["runs"]
    with structlog.testing.capture_logs() as logs:
        rig.pause_ms(HOUR_MS)
        rig.advance_ms(2_000)
    (reported,) = [line for line in logs if line.get("name") == "nightly" and "missed" in line]
    assert 3_500 < reported["missed"] == shown(peer)["missed"] < 3_600
    assert shown(peer)["runs"] == ran + 1


def test_schedule_can_be_paused_resumed_run_and_removed(rig: BrokerRig) -> None:
    peer = rig.connect()
    set_cron(peer)

    def change(action: str, **requests: Any) -> Any:
        return peer.call(m.SetCron, new_operation(peer), "nightly", action, {**requests, "by": "ben"}).cron

    paused = change("pause", reason="holidays")
    assert (paused["paused"]["by"], paused["paused"]["reason"], paused["next"]) == ("ben", "holidays", [])
    rig.advance_ms(60_000)
    assert runs(peer) == []
    assert change("resume")["paused"] is None
    assert runs(peer) == []
    ran = change("run")
    assert (ran["runs"], ran["last_state"]) == (1, "pending")
    assert change("remove") is None
    with pytest.raises(NotFound, match="no schedule 'nightly'"):
        change("run")
    assert peer.call(m.Crons).crons == []


def test_invalid_schedule_is_rejected_before_it_is_logged(rig: BrokerRig) -> None:
    peer = rig.connect()
    index = rig.broker.applied_index
    for error, more in (
        (InvalidRequest, {"expression": "61 * * * *"}),
        (InvalidRequest, {"zone": "Europe/Nowhere"}),
        (InvalidRequest, {"overlap": "maybe"}),
        (PayloadTooLarge, {"task": cron_task(payload=bytes(70_000))}),
        (Unsupported, {"colour": "red"}),
        (InvalidRequest, {"task": cron_task(debounce=("k", 1_000, 0)), "jitter_ms": 1_000}),
        (InvalidRequest, {"task": cron_task(debounce=("k", 1_000, 0)), "overlap": "queue"}),
    ):
        with pytest.raises(error):
            set_cron(peer, **more)
    with pytest.raises(Unsupported):
        peer.call(m.SetCron, new_operation(peer), "nightly", "dance")
    assert rig.broker.applied_index == index


def test_invalid_declared_schedule_fails_individually(rig: BrokerRig) -> None:
    peer = rig.connect()
    peer.call(m.RegisterWorker, SESSION, "w", ["work"], ["default"])
    good, bad = {"expression": "@hourly", "task": cron_task()}, {"expression": "@never", "task": cron_task()}
    items = peer.call(m.DeclareCrons, SESSION, [["a", bad], ["b", good], ["c", {"task": 5}], ["d", good]]).items
    assert [None if item is None else type(from_wire(item)) for item in items] == [
        InvalidRequest,
        None,
        InvalidRequest,
        None,
    ]
    assert [(row["name"], row["by"], row["by_hand"]) for row in peer.call(m.Crons).crons] == [
        ("b", "w", False),
        ("d", "w", False),
    ]


def test_restricted_key_sees_only_schedules_of_its_queues(rig: BrokerRig) -> None:
    peer, narrow = rig.connect(), rig.connect()
    set_cron(peer, "all")
    set_cron(peer, "mail", task=cron_task(queue="mail"))
    old = narrow.connection.principal
    narrow.connection.principal = attrs.evolve(
        old, key="k" * 12, permissions=Permission.OPERATE | Permission.READ, queues=QueueScope(("mail",))
    )
    assert [row["name"] for row in narrow.call(m.Crons).crons] == ["mail"]
    with pytest.raises(PermissionDenied, match=r"mail, .* default"):
        set_cron(narrow, "mail")
    with pytest.raises(Conflict):
        set_cron(narrow, "all", task=cron_task(queue="mail"))
    with pytest.raises(NotFound):
        narrow.call(m.SetCron, new_operation(peer), "all", "remove")


def names(reply):
    return [row["name"] for row in reply.crons]


def with_many(count):
    peer = BrokerRig().connect()
    plan = {"expression": "0 3 * * *", "task": cron_task()}
    session = peer.register()
    peer.call(m.DeclareCrons, session, [[f"cron-{n:03}", plan] for n in range(count)])
    return peer


def test_schedules_are_paged_by_name():
    peer = with_many(120)
    first = peer.call(m.Crons, None, 0, 50)
    assert (names(first), first.next) == ([f"cron-{n:03}" for n in range(50)], "cron-049")
    second = peer.call(m.Crons, None, 0, 100, first.next)
    assert (names(second), second.next) == ([f"cron-{n:03}" for n in range(50, 120)], None)
    assert names(peer.call(m.Crons, None, 0, 5, "cron-1")) == [f"cron-{n}" for n in range(100, 105)]
    assert peer.call(m.Crons, None, 0, 5, "d").crons == []
    assert len(peer.call(m.Crons).crons) == 120


def test_pages_reflect_added_and_removed_schedules():
    peer = with_many(3)
    assert len(peer.call(m.Crons, None, 0, 50).crons) == 3
    peer.call(m.SetCron, b"a" * 16, "cron-001", "remove")
    peer.call(m.SetCron, b"b" * 16, "a new one", "set", {"plan": {"expression": "0 3 * * *", "task": cron_task()}})
    assert names(peer.call(m.Crons, None, 0, 50)) == ["a new one", "cron-000", "cron-002"]


def test_page_cost_is_independent_of_schedule_count():
    costs = []
    for count in (60, 600):
        peer = with_many(count)
        peer.call(m.Crons, None, 0, 50)
        rid = peer.ask(m.Crons, None, 0, 50)
        costs.append(count_bytecodes(peer.rig.settle))
        assert peer.has_reply(rid)
    assert costs[1] < 1.1 * costs[0]


def test_page_for_a_restricted_key_is_short_and_continues(monkeypatch):
    monkeypatch.setattr(reads, "CRONS_SCANNED_MAX", 10)
    peer = with_many(25)
    peer.connection.principal = attrs.evolve(peer.connection.principal, queues=QueueScope(("other",)))
    first = peer.call(m.Crons, None, 0, 50)
    assert (first.crons, first.next) == ([], "cron-009")


def test_declaring_many_schedules_blocks_no_client():
    peer = with_many(0)
    other, plan = peer.rig.connect(), {"expression": "0 3 * * *", "task": cron_task()}
    rid = peer.ask(m.DeclareCrons, peer.register(), [[f"cron-{n}", plan] for n in range(200)])
    waiting = other.ask(m.Ping)
    peer.serve()
    other.serve()
    other.connection.flush()
    other.take()
    assert waiting in other.answers
    assert peer.rig.broker.leadership.proposer.is_idle, "validation is still in progress"
    assert peer.reply(rid).items == [None] * 200
