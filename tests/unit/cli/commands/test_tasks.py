"""Tests for ``tq status`` and ``tq list``."""

import json
from typing import Any

import pytest
import yaml

from tests.unit.cli.fake import ID, NOW, FakeClient, FakeEvents, make_task, run
from tq.client.models import Attempt, Page, Progress, TaskEvent
from tq.client.operations.steps import StepInfo, StepPage
from tq.errors import BrokerUnavailable, NotFound

# ---- status and list -------------------------------------------------------------------------------


FAILED = Attempt(
    "failed", 1, 2048, NOW - 50, NOW - 40, "w1", ("ValueError", "bad", "Traceback (most recent call last)")
)


def test_status_on_a_terminal() -> None:
    info = make_task(
        state="running",
        attempt=2,
        attempts_max=5,
        fence=4096,
        worker="w2",
        started_at=NOW - 30.0,
        payload=b"hi",
        progress=Progress(3, 10, "resizing"),
        history=(FAILED,),
    )
    result = run(FakeClient(get=info), "status", ID, terminal=True, size=(80, 24))
    assert [line.rstrip() for line in result.stdout.splitlines()] == [
        f"id          {ID}",
        "type        echo",
        "queue       default",
        "priority    150",
        "state       running",
        "attempt     2 of 5",
        "worker      w2",
        "progress    3 of 10 (30 %): resizing",
        "created_at  1970-01-01T00:00:01.500Z  (11d13h ago)",
        "started_at  1970-01-12T13:46:10.000Z  (30s ago)",
        "payload     hi",
        "",
        "attempt  outcome  ended  duration  error            worker",
        "      1  failed   40s    10s       ValueError: bad  w1",
    ]
    assert "Traceback" not in result.stdout
    verbose = run(FakeClient(get=info), "status", ID, "-v", terminal=True).stdout
    assert verbose.endswith("\n\nattempt 1:\nTraceback (most recent call last)\n")
    assert "Traceback (most" in run(FakeClient(get=info), "status", ID, "-v").stdout


MEMBERS = {"total": 1_200, "completed": 900, "dead": 1, "pending": 299, "running": 0, "unneeded": 0, "failed": 1}


def test_status_of_a_group() -> None:
    info = make_task(type="book", state="running", members=MEMBERS, more={"queues": ["mail", "pages"], "open": False})
    result = run(FakeClient(get=info), "status", ID, terminal=True, size=(80, 24))
    assert [line.rstrip() for line in result.stdout.splitlines()] == [
        f"id          {ID}",
        "name        book",
        "state       running",
        "members     1,200: 1 dead, 900 completed, 299 pending",
        "queues      mail,pages",
        "created_at  1970-01-01T00:00:01.500Z  (11d13h ago)",
    ]


def test_progress_is_fetched_from_the_leader() -> None:
    defaults = make_task(state="running", progress=Progress(3))
    unknown = make_task(state="running", progress_known=False)
    client = FakeClient(get=lambda _id, linearizable=False, timeout=None: defaults if linearizable else unknown)
    assert "progress  3\n" in run(client, "status", ID, terminal=True).stdout.replace("    ", "  ")

    def get(_id: str, linearizable: bool = False, timeout: float | None = None) -> Any:
        if linearizable:
            raise BrokerUnavailable("no leader")
        return unknown

    assert "running" in run(FakeClient(get=get), "status", ID).stdout, "the task is shown without progress"
    client = FakeClient(get=make_task(progress_known=False))
    run(client, "status", ID)
    assert [method for method, *_ in client.requests].count("get") == 1, "only running tasks have progress"


def test_piped_status_has_one_line_per_field() -> None:
    info = make_task(state="running", attempt=2, history=(FAILED,))
    lines = run(FakeClient(get=info), "status", ID).stdout.splitlines()
    assert "state\trunning" in lines
    assert any(line.startswith("past\toutcome failed") and "worker w1" in line for line in lines)


def test_long_payload_is_escaped_and_truncated_on_a_terminal() -> None:
    info = make_task(payload=b"\x1b[2Jx" + b"y" * 1_000_000)
    shown = run(FakeClient(get=info), "status", ID, terminal=True).stdout
    assert "\x1b" not in shown
    assert "\\x1b[2Jxyyy" in shown
    assert "1,000,005 characters; use --output json" in shown
    assert len(shown) < 2_000
    assert "y" * 1_000_000 in run(FakeClient(get=info), "status", ID).stdout, "piped output is not truncated"


def test_states_are_coloured_only_on_a_colour_terminal() -> None:
    client = FakeClient(get=make_task(state="dead"), list=Page([make_task(state="dead")], None))
    for command in (["status", ID], ["list"]):
        assert "\x1b[31mdead" in run(client, *command, terminal=True, colour=True).stdout
        assert "\x1b" not in run(client, *command, terminal=True).stdout
        assert "\x1b" not in run(client, *command, colour=True).stdout


def test_status_as_json_and_yaml() -> None:
    info = make_task(fence=4096, payload=b"\xff", result=b"text", error=("E", "m", "t"))
    result = run(FakeClient(get=info), "status", ID, "--output", "json")
    shown = json.loads(result.stdout)
    assert (shown["id"], shown["fence"], shown["created_at"]) == (ID, "4096", 1.5)
    assert (shown["payload"], shown["result"]) == ({"base64": "/w=="}, {"text": "text"})
    assert yaml.safe_load(run(FakeClient(get=info), "status", ID, "-o", "yaml").stdout) == shown


def test_status_of_a_purged_task() -> None:
    client = FakeClient(get=NotFound(f"task {ID} has ended and was purged", detail={"purged": True}))
    result = run(client, "status", ID)
    assert result.exit_code == 1
    assert "purged" in result.stderr


OTHER = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91"


def event(index: int, kind: str = "started") -> TaskEvent:
    return TaskEvent(index, 0, kind, ID, 1.5, "default", "echo", 7)


def test_watch_prints_changes_until_the_task_finishes() -> None:
    infos = iter([make_task(index=9), make_task(state="running", index=10), make_task(state="completed", index=12)])
    client = FakeClient(
        get=lambda *_args, **_kwargs: next(infos), events=FakeEvents([event(9), event(10), event(12), event(13)])
    )
    result = run(client, "status", ID, "--watch", "--output", "json")
    assert [json.loads(line)["state"] for line in result.stdout.splitlines()] == ["pending", "running", "completed"]
    # The command subscribes before its first read, so no change is missed, and skips events that the read covered.
    assert [name for name, _args, _fields in client.requests] == ["events", "get", "get", "get"]
    assert client.requests[2][2] == {"min_index": 10}


def test_watching_a_finished_task_returns_immediately() -> None:
    client = FakeClient(get=make_task(state="dead"), events=FakeEvents([event(99)]))
    assert "dead" in run(client, "status", ID, "--watch").stdout


def test_list_is_tsv_in_a_pipe_and_a_table_on_a_terminal() -> None:
    client = FakeClient(list=Page([make_task(reason="a\tb\nc")], None))
    result = run(client, "list", "--state", "dead", "--queue", "mail", "--type", "t", "--tag", "x", "--older-than", "9")
    header, line = result.stdout.splitlines()
    assert header.split("\t")[:3] == ["id", "type", "queue"]
    assert line.split("\t")[0] == ID
    assert line.split("\t")[-1] == "a b c"
    expected = {"state": "dead", "queue": "mail", "type": "t", "tag": "x", "ended_until": NOW - 9}
    assert client.requests[0][2] == {"limit": 100, "cursor": None, "timeout": 30.0, **expected}
    on_terminal = run(client, "list", terminal=True).stdout
    assert "\t" not in on_terminal
    assert ID in on_terminal


def test_list_passes_all_filters_to_the_client() -> None:
    client = FakeClient()
    run(
        client,
        "list",
        "-s",
        "dead",
        "-s",
        "expired,failed",
        "--id",
        "0192f3",
        "--worker",
        "w1",
        "--error",
        "ValueError",
        "--since",
        "2h",
        "--until",
        "1970-01-12T13:46:40Z",
        "--ended-since",
        "10m",
        "--oldest",
        "--limit",
        "7",
    )
    assert client.requests[0][2] == {
        "state": ["dead", "expired", "failed"],
        "id_prefix": "0192f3",
        "worker": "w1",
        "error": "ValueError",
        "created_since": NOW - 7_200,
        "created_until": NOW,
        "ended_since": NOW - 600,
        "oldest_first": True,
        "limit": 7,
        "cursor": None,
        "timeout": 30.0,
    }


def test_list_follows_short_pages_and_prints_a_cursor() -> None:
    pages = {None: Page([make_task()], b"\xff1"), b"\xff1": Page([], b"2"), b"2": Page([make_task()] * 2, b"\xfe3")}
    client = FakeClient(list=lambda **fields: pages[fields["cursor"]])
    result = run(client, "list", "--limit", "3", "-o", "json")
    assert len(json.loads(result.stdout)) == 3
    assert [fields["limit"] for _name, _args, fields in client.requests] == [3, 2, 2]
    shown = run(client, "list", "--limit", "3")
    cursor = shown.stderr.split("--cursor ")[1].strip()
    client = FakeClient()
    run(client, "list", "--cursor", cursor)
    assert client.requests[0][2]["cursor"] == b"\xfe3"
    assert run(FakeClient(), "list", "--cursor", "ä").exit_code == 2


IDS = [f"0192f3c4-8b1e-7c3{digit}-9d51-2f6e8a4b7c90" for digit in "abc"]
WIDE = f"""\
id                                    state      type        queue    created  attempt  reason    priority  ended
{IDS[0]}  running    echo        default  2m             2                 150
{IDS[1]}  dead       make.thumb  images   1h             5  attempts       150  10s
{IDS[2]}  scheduled  echo        default  0s                               150
"""
NARROW = f"""\
id                  state      type        queue    created  attempt  reason
{IDS[0][:18]}  running    echo        default  2m             2
{IDS[1][:18]}  dead       make.thumb  images   1h             5  attempts
{IDS[2][:18]}  scheduled  echo        default  0s
"""


@pytest.mark.parametrize(("width", "shown", "hidden"), [(160, WIDE, ""), (80, NARROW, "priority, ended")])
def test_list_fits_the_terminal(width: int, shown: str, hidden: str) -> None:
    tasks = [
        make_task(id=IDS[0], state="running", attempt=2, created_at=NOW - 120),
        make_task(
            id=IDS[1],
            state="dead",
            type="make.thumb",
            queue="images",
            attempt=5,
            reason="attempts",
            created_at=NOW - 3_600,
            ended_at=NOW - 10,
        ),
        make_task(id=IDS[2], state="scheduled", created_at=NOW),
    ]
    result = run(FakeClient(list=Page(tasks, None)), "list", terminal=True, size=(width, 24))
    assert "".join(f"{line.rstrip()}\n" for line in result.stdout.splitlines()) == shown
    assert (f"hidden columns: {hidden}. " in result.stderr) == bool(hidden)


def test_abbreviated_ids_stay_distinct() -> None:
    for end, cells in (("0-9d51-2f6e8a4b7c91", 18), ("a-9d52-2f6e8a4b7c90", 23), ("a-9d51-2f6e8a4b7c91", 36)):
        other = f"{ID[:17]}{end}"
        page = Page([make_task(id=id, tags=("a long one",) * 3) for id in (ID, other)], None)
        lines = run(FakeClient(list=page), "list", terminal=True, size=(60, 24)).stdout.splitlines()
        assert [line.split()[0] for line in lines[1:]] == [ID[:cells], other[:cells]]


def test_empty_list_prints_a_hint() -> None:
    nothing = FakeClient(list=Page([], None))
    result = run(nothing, "list", "--state", "dead", "--queue", "mail", terminal=True)
    assert (result.stdout, result.stderr) == ("", "there are no tasks with state dead, queue mail\n")
    assert "tq submit" in run(nothing, "list").stderr
    assert json.loads(run(nothing, "list", "-o", "json").stdout) == []


def test_list_in_json_is_one_document() -> None:
    shown = json.loads(run(FakeClient(), "list", "-o", "json").stdout)
    assert [row["id"] for row in shown] == [ID]


def test_invalid_time_exits_with_2() -> None:
    client = FakeClient()
    result = run(client, "list", "--since", "yesterday")
    assert result.exit_code == 2
    assert "--since" in result.stderr
    assert client.requests == []


# ---- first digits -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["status", "explain", "cancel", "retry", "events"])
def test_commands_accept_an_id_prefix(command: str) -> None:
    client = FakeClient(events=FakeEvents())
    assert run(client, command, "0192F3C4-8b").exit_code == 0
    assert client.requests[0] == ("list", (), {"id_prefix": "0192F3C4-8b", "limit": 6})
    assert ID in str(client.requests[1])


def test_ambiguous_or_unknown_prefix_is_rejected() -> None:
    several = FakeClient(list=Page([make_task(), make_task(state="dead", id=OTHER)], None))
    result = run(several, "cancel", "0192")
    assert result.exit_code == 1
    assert result.stderr.startswith("tq: the prefix '0192' matches several")
    assert f":\n  {ID}  pending  echo\n  {OTHER}  dead  echo" in result.stderr
    assert [name for name, _args, _fields in several.requests] == ["list"], "nothing was cancelled"
    assert "no task ID starts with 0192" in run(FakeClient(list=Page([], None)), "status", "0192").stderr


@pytest.mark.parametrize("text", [ID, ID.replace("-", ""), ID.upper()])
def test_full_id_needs_no_lookup(text: str) -> None:
    client = FakeClient()
    run(client, "status", text)
    assert client.requests[0][:2] == ("get", (text,))


def test_terminal_list_shows_errors_of_dead_tasks() -> None:
    client = FakeClient(list=Page([make_task(state="dead", error=("photos.DiskAway", "no disk is there", ""))], None))
    result = run(client, "list", "--state", "dead", terminal=True, size=(80, 24))
    assert result.stdout.splitlines()[1].startswith(f"{ID[:18]}  dead   DiskAway: no disk…")
    assert "error" not in run(client, "list", "--state", "dead").stdout, "piped columns must not change"


STEPS = [
    StepInfo("1", "step", "charge", NOW - 100.0, NOW - 99.5, "completed", b'"R1"', "application/json", undo=ID),
    StepInfo("2", "step", "send", NOW - 90.0, NOW - 80.0, "failed", error=("shop.Away", "no mail", "Traceback")),
    StepInfo("3", "sleep", "sleep", NOW - 60.0, NOW + 60.0),
]


@pytest.mark.parametrize(
    ("ended_at", "expected"),
    [(None, "timed out"), (NOW - 5.0, "timed out"), (NOW - 20.0, "until 1970-01-12T13:46:30.000Z")],
)
def test_status_shows_a_timed_out_wait(ended_at: float | None, expected: str) -> None:
    waited = StepPage([StepInfo("1", "task", "delivered", NOW - 60.0, NOW - 10.0, tasks=(ID,))], None)
    shown = run(FakeClient(steps=waited, get=make_task(ended_at=ended_at)), "status", ID).stdout
    assert f"step\tdelivered\tresult {expected}\t" in shown


def test_status_shows_the_step_history() -> None:
    client = FakeClient(steps=StepPage(STEPS, None))
    shown = run(client, "status", ID, terminal=True, size=(120, 24)).stdout.splitlines()
    assert [line.rstrip() for line in shown[-4:]] == [
        "step    result                          duration  started  undo",
        f'charge  "R1"                            500ms     1m40s    {ID}',
        "send    Away: no mail                   10s       1m30s",
        "sleep   until 1970-01-12T13:47:40.000Z  1m        1m",
    ]
    last = run(client, "status", ID).stdout.splitlines()[-2]
    assert last == "step\tsend\tresult Away: no mail\ttook 10s\tstarted_at 1970-01-12T13:45:10.000Z"
    document = json.loads(run(client, "status", ID, "--output", "json").stdout)
    assert [step["name"] for step in document["steps"]] == ["charge", "send", "sleep"]
