"""tq events: a line each, filtered."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.unit.cli.fake import ID, FakeClient, FakeEvents, run
from tq.cli.commands import events
from tq.cli.output.watch import IDLE_CHECK_S
from tq.client.models import Page, TaskEvent
from tq.errors import BrokerUnavailable
from tq.model.enums import EVENT_KINDS


def event(index: int, kind: str = "started", **fields: Any) -> TaskEvent:
    known = {"id": ID, "time": 1.5, "queue": "default", "type": "echo", "fence": 7}
    return TaskEvent(index, 0, kind, **{**known, **fields})


SOME = [
    event(9),
    event(10, "completed"),
    event(11, "failed", queue="mail", type="send", extra=["photos.Away", "no disk is there"]),
]


def test_lines_of_json() -> None:
    client = FakeClient(events=FakeEvents(SOME))
    result = run(client, "events", "--after", "8.3", "--limit", "2", "-o", "json")
    rows = [json.loads(line) for line in result.stdout.splitlines()]
    assert [(row["kind"], row["fence"]) for row in rows] == [("started", "7"), ("completed", "7")]
    assert client.requests[0] == (
        "events",
        (None,),
        {"after": (8, 3), "timeout": IDLE_CHECK_S, "queue": None, "type": None, "kind": None},
    )


def test_lines_of_a_pipe_and_of_one_task() -> None:
    client = FakeClient(events=FakeEvents(SOME))
    result = run(client, "events", ID)
    assert (
        result.stdout.splitlines()[2]
        == f"1970-01-01T00:00:01.500Z\t11.0\tfailed\t{ID}\tmail\tsend\tphotos.Away,no disk is there"
    )
    assert client.requests[0][1] == (ID,)


@pytest.mark.parametrize(
    ("args", "wanted"),
    [
        (["--kind", "started,completed"], {"kind": ["started", "completed"]}),
        (["-k", "started", "-k", "failed"], {"kind": ["started", "failed"]}),
        (["--type", "echo", "--queue", "mail"], {"type": "echo", "queue": "mail"}),
    ],
)
def test_the_broker_is_asked_for_some_alone(args: list[str], wanted: dict[str, Any]) -> None:
    client = FakeClient(events=FakeEvents(SOME), queues=[], workers=[])
    run(client, "events", *args)
    _name, _args, fields = client.requests[0]
    assert {name: value for name, value in fields.items() if value is not None} == {"timeout": IDLE_CHECK_S, **wanted}


@pytest.mark.parametrize(
    ("width", "wanted"),
    [
        (160, [f"00:00:01.500Z  failed      {ID}  send @mail Away: no disk is there"]),
        (80, [f"00:00:01.500Z  failed      {ID}  send @mail", "               Away: no disk is there"]),
        (40, [f"00:00:01.500Z  failed      {ID}  send @m…", "               Away: no disk is there"]),
    ],
)
def test_an_error_is_seen_on_a_terminal_of_any_width(width: int, wanted: list[str]) -> None:
    result = run(FakeClient(events=FakeEvents(SOME[2:])), "events", terminal=True, size=(width, 24))
    assert result.stdout.splitlines() == wanted


@pytest.mark.parametrize(
    ("kind", "extra", "words"),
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
def test_what_an_event_adds_is_in_words(kind: str, extra: Any, words: str) -> None:
    assert events.describe_extra(event(1, kind, extra=extra), "" if extra is None else str(extra)) == words


def test_it_says_that_it_waits() -> None:
    assert run(FakeClient(events=FakeEvents([])), "events").stderr.startswith("waiting for events")


def test_an_event_of_a_queue_names_no_task() -> None:
    paused = event(12, "queue_paused", id="", queue="mail", type="", extra=["ann@here", "holiday"])
    result = run(FakeClient(events=FakeEvents([paused])), "events", terminal=True, size=(100, 24))
    assert result.stdout == f"00:00:01.500Z  queue_paused  {'queue mail':<36}  by ann@here: holiday\n"


def test_missing_events_are_said() -> None:
    class Gap(FakeEvents):
        complete = False

    result = run(FakeClient(events=Gap(SOME)), "events")
    _waiting, warning = result.stderr.splitlines()
    assert "before position 9.0" in warning


def test_that_no_broker_answers_is_said_once_and_that_one_does_again() -> None:
    answers: list[Any] = [
        Page([], None),
        BrokerUnavailable("no broker"),
        BrokerUnavailable("no broker"),
        Page([], None),
    ]

    def list_(**_fields: Any) -> Page:
        found = answers.pop(0)
        if isinstance(found, Exception):
            raise found
        assert isinstance(found, Page)
        return found

    happened = FakeEvents(SOME)
    happened.iterations_left = 5
    result = run(FakeClient(events=happened, list=list_), "events")
    assert len(result.stdout.splitlines()) == len(SOME)
    _waiting, lost, back = result.stderr.splitlines()
    assert lost.startswith("tq: no broker")
    assert "reconnected" in back


@pytest.mark.parametrize("args", [["--kind", "nonsense"], ["--after", "x"], ["--after", "1"], ["--limit", "0"]])
def test_wrong_usage(args: list[str]) -> None:
    client = FakeClient()
    assert run(client, "events", *args).exit_code == 2
    assert client.requests == []


def test_kinds_are_those_of_the_client() -> None:
    assert set(events.KIND_COLOURS) <= set(EVENT_KINDS)
    assert events._complete_kind("c") == [kind for kind in EVENT_KINDS if kind[0] == "c"]
