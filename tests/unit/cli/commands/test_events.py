"""Tests for ``tq events``."""

import json
from typing import Any

import pytest

from tests.unit.cli.commands.sample_events import event
from tests.unit.cli.fake import ID, FakeClient, FakeEvents, run
from tq.cli.commands import events
from tq.cli.output.watch import IDLE_CHECK_S
from tq.client.models import Page
from tq.errors import BrokerUnavailable
from tq.model.enums import EVENT_KINDS

SOME = [
    event(9),
    event(10, "completed"),
    event(11, "failed", queue="mail", type="send", extra=["photos.Away", "no disk is there"]),
]


def test_json_output_has_one_event_per_line() -> None:
    client = FakeClient(events=FakeEvents(SOME))
    result = run(client, "events", "--after", "8.3", "--limit", "2", "-o", "json")
    rows = [json.loads(line) for line in result.stdout.splitlines()]
    assert [(row["kind"], row["fence"]) for row in rows] == [("started", "7"), ("completed", "7")]
    assert client.requests[0] == (
        "events",
        (None,),
        {"after": (8, 3), "timeout": IDLE_CHECK_S, "queue": None, "type": None, "kind": None},
    )


def test_piped_output_is_tab_separated() -> None:
    client = FakeClient(events=FakeEvents(SOME))
    result = run(client, "events", ID)
    assert (
        result.stdout.splitlines()[2]
        == f"1970-01-01T00:00:01.500Z\t11.0\tfailed\t{ID}\tmail\tsend\tphotos.Away,no disk is there"
    )
    assert client.requests[0][1] == (ID,)


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--kind", "started,completed"], {"kind": ["started", "completed"]}),
        (["-k", "started", "-k", "failed"], {"kind": ["started", "failed"]}),
        (["--type", "echo", "--queue", "mail"], {"type": "echo", "queue": "mail"}),
    ],
)
def test_filters_are_passed_to_the_broker(args: list[str], expected: dict[str, Any]) -> None:
    client = FakeClient(events=FakeEvents(SOME), queues=[], workers=[])
    run(client, "events", *args)
    _name, _args, fields = client.requests[0]
    assert {name: value for name, value in fields.items() if value is not None} == {"timeout": IDLE_CHECK_S, **expected}


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (160, [f"00:00:01.500Z  failed      {ID}  send @mail Away: no disk is there"]),
        (80, [f"00:00:01.500Z  failed      {ID}  send @mail", "               Away: no disk is there"]),
        (40, [f"00:00:01.500Z  failed      {ID}  send @m…", "               Away: no disk is there"]),
    ],
)
def test_error_is_visible_at_any_terminal_width(width: int, expected: list[str]) -> None:
    result = run(FakeClient(events=FakeEvents(SOME[2:])), "events", terminal=True, size=(width, 24))
    assert result.stdout.splitlines() == expected


@pytest.mark.parametrize(
    ("kind", "extra", "expected"),
    [
        ("scheduled", 1_797_559_434_124, "due at 2026-12-18T02:03:54.124Z"),
        ("snoozed", 60_000, "for 1m"),
        ("crashed", 2, "crash 2"),
        ("dead", "attempts", "attempts"),
        ("queue_paused", ["ann", "away"], "by ann: away"),
        ("purged", None, ""),
        ("timed_out", ["TimedOut", ""], "TimedOut"),
    ],
)
def test_extra_field_is_described_in_words(kind: str, extra: Any, expected: str) -> None:
    assert events.describe_extra(event(1, kind, extra=extra), "" if extra is None else str(extra)) == expected


def test_waiting_message_is_printed() -> None:
    assert run(FakeClient(events=FakeEvents([])), "events").stderr.startswith("waiting for events")


def test_queue_event_shows_the_queue_instead_of_a_task() -> None:
    paused = event(12, "queue_paused", id="", queue="mail", type="", extra=["ann@here", "holiday"])
    result = run(FakeClient(events=FakeEvents([paused])), "events", terminal=True, size=(100, 24))
    assert result.stdout == f"00:00:01.500Z  queue_paused  {'queue mail':<36}  by ann@here: holiday\n"


def test_missed_events_are_reported() -> None:
    class Gap(FakeEvents):
        complete = False

    result = run(FakeClient(events=Gap(SOME)), "events")
    _waiting, warning = result.stderr.splitlines()
    assert "before position 9.0" in warning


def test_lost_and_restored_connection_are_each_reported_once() -> None:
    answers: list[Any] = [
        Page([], None),
        BrokerUnavailable("no broker"),
        BrokerUnavailable("no broker"),
        Page([], None),
    ]

    def list_(**_fields: Any) -> Page:
        response = answers.pop(0)
        if isinstance(response, Exception):
            raise response
        assert isinstance(response, Page)
        return response

    happened = FakeEvents(SOME)
    happened.iterations_left = 5
    result = run(FakeClient(events=happened, list=list_), "events")
    assert len(result.stdout.splitlines()) == len(SOME)
    _waiting, lost, back = result.stderr.splitlines()
    assert lost.startswith("tq: no broker")
    assert "reconnected" in back


@pytest.mark.parametrize("args", [["--kind", "nonsense"], ["--after", "x"], ["--after", "1"], ["--limit", "0"]])
def test_invalid_usage_exits_with_2(args: list[str]) -> None:
    client = FakeClient()
    assert run(client, "events", *args).exit_code == 2
    assert client.requests == []


def test_event_kinds_match_the_client() -> None:
    assert set(events.KIND_COLOURS) <= set(EVENT_KINDS)
    assert events._complete_kind("c") == [kind for kind in EVENT_KINDS if kind[0] == "c"]
