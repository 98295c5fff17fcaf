"""The client's schedule methods, against an in-memory broker."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tq import CronSpec, TaskSpec
from tq.client.operations import schedules
from tq.errors import InvalidRequest, NotFound, QueueFull
from tq.testing import memory_broker
from tq.testing.in_memory import MemoryBroker

START = datetime(2024, 10, 26, tzinfo=UTC)


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker(start=START) as broker:
        yield broker


def at(*moment: int) -> float:
    return datetime(*moment, tzinfo=UTC).timestamp()  # type: ignore[arg-type, misc]


def test_schedule_lifecycle(broker: MemoryBroker) -> None:
    client = broker.client
    created = client.set_cron(
        "report", "30 2 * * *", "report", b"x", tz="Europe/Berlin", overlap="allow", priority=200, by="ana"
    )
    assert (created.name, created.type, created.queue, created.by, created.by_hand) == (
        "report",
        "report",
        "default",
        "ana",
        True,
    )
    assert created.next == (at(2024, 10, 26, 0, 30), at(2024, 10, 27, 0, 30), at(2024, 10, 28, 1, 30))
    assert (created.task.payload, created.task.priority, created.more) == (b"x", 200, {})
    broker.advance(3 * 86_400)
    schedule = client.get_cron("report")
    assert [schedule] == client.crons()
    assert (schedule.runs, schedule.last_at, schedule.last_state) == (3, at(2024, 10, 28, 1, 30), "pending")
    tasks = list(client.list_all())
    assert tasks[0].id == schedule.last_id
    assert {task.created_at for task in tasks} == {*created.next}

    paused = client.pause_cron("report", "holidays", by="ben")
    assert paused.paused is not None
    assert (paused.paused.by, paused.paused.reason, paused.next) == ("ben", "holidays", ())
    broker.advance(3 * 86_400)
    assert client.get_cron("report").runs == 3
    assert client.resume_cron("report").paused is None
    assert client.get(client.run_cron("report")).state == "pending"
    client.remove_cron("report")
    assert client.crons() == []
    for gone in (client.get_cron, client.remove_cron, client.pause_cron, client.run_cron):
        with pytest.raises(NotFound, match="no schedule 'report'"):
            gone("report")


def test_manual_run_reports_a_rejected_task(broker: MemoryBroker) -> None:
    broker.client.set_cron("c", "@daily", "work", queue="full")
    broker.client.set_queue("full", max_length=0)
    with pytest.raises(QueueFull):
        broker.client.run_cron("c")


def test_invalid_schedule_errors_use_the_callers_names(broker: MemoryBroker) -> None:
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"tz": "Europe/Berln"}, "tz is 'Europe/Berln'.*'Europe/Berlin'"),
        ({"overlap": "maybe"}, "overlap is 'maybe': must be one of skip, queue"),
        ({"grace": -1}, "grace is -1: must be a number of seconds"),
        ({"jitter": 1e9}, "jitter"),
        ({"start": START.replace(tzinfo=None)}, "start is .*: must have a time zone"),
        ({"idempotency_key": "k"}, "idempotency_key is 'k': cannot be set"),
        ({"priority": 256}, "priority"),
    ]
    for fields, expected_text in wrong:
        with pytest.raises(InvalidRequest, match=expected_text):
            broker.client.set_cron("c", "@daily", "work", **fields)
    with pytest.raises(InvalidRequest, match=r"'25' .* hour"):
        broker.client.set_cron("c", "0 25 * * *", "work")
    with pytest.raises(InvalidRequest, match="must be a CronSpec"):
        broker.client.set_cron_spec("nightly")  # type: ignore[arg-type]
    assert broker.client.crons() == []


def test_time_zone_can_be_an_object() -> None:
    with memory_broker(start=START) as broker:
        spec = CronSpec("c", "0 3 * * *", TaskSpec("work"), tz=ZoneInfo("Europe/Berlin"))
        assert broker.client.set_cron_spec(spec).tz == "Europe/Berlin"


def with_five(client: Any) -> list[str]:
    names = [f"cron-{n}" for n in range(5)]
    for name in names:
        client.set_cron(name, "@daily", "t")
    return names


def test_schedules_are_paged(broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    client = broker.client
    names = with_five(client)
    monkeypatch.setattr(schedules, "PAGE_SIZE", 2)
    assert [one.name for one in client.crons()] == names
    assert [one.name for one in client.crons(limit=3)] == names[:3]
    assert [one.name for one in client.crons(limit=3, after="cron-2")] == names[3:]
