"""Tests for ``tq workers``."""

import json

from tests.unit.cli.fake import ID, NOW, FakeClient, run
from tq.client.models import WorkerInfo

BUSY = WorkerInfo(
    ID,
    "build-7-4711-aa",
    ("compute", "echo", "fail", "sleep"),
    ("default", "work"),
    2,
    NOW - 422,
    NOW - 3,
    False,
    {"slots": 4, "version": "0.1.0"},
    {"cpu_percent": 12.5, "rss_bytes": 73_400_320},
)
LEAVING = WorkerInfo(ID, "w2", ("echo",), ("default",), 1, NOW - 9, NOW - 1, True, {}, {"stuck": 1})


def test_wide_table_shows_all_columns() -> None:
    result = run(FakeClient(workers=[BUSY, LEAVING]), "workers", "--wide", terminal=True)
    assert [line.rstrip() for line in result.stdout.splitlines()] == [
        "name             busy  queues        types                    last seen  draining  stuck  cpu   memory  "
        "connected  version",
        "build-7-4711-aa  2/4   default,work  compute,echo,fail,sleep  3s                          12 %  70 MiB  "
        "7m2s       0.1.0",
        "w2               1     default       echo                     1s         yes           1                9s",
    ]


def test_narrow_terminal_hides_columns() -> None:
    result = run(FakeClient(workers=[BUSY]), "workers", terminal=True, size=(70, 24))
    assert max(map(len, result.stdout.splitlines())) <= 70
    assert "hidden columns" in result.stderr


def test_piped_and_json_output() -> None:
    client = FakeClient(workers=[BUSY])
    header, line = run(client, "workers").stdout.splitlines()
    row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
    assert (row["name"], row["running"], row["types"], row["cpu_percent"], row["slots"]) == (
        "build-7-4711-aa",
        "2",
        "compute,echo,fail,sleep",
        "12.5",
        "4",
    )
    assert row["heard_at"] == "1970-01-12T13:46:37.000Z"
    assert json.loads(run(client, "workers", "-o", "json").stdout)[0]["info"]["slots"] == 4


def test_no_workers_prints_a_hint() -> None:
    result = run(FakeClient(workers=[]), "workers", terminal=True)
    assert (result.stdout, "`tq worker MODULE`" in result.stderr) == ("", True)


def test_drain_requests_a_shutdown():
    client = FakeClient(drain_worker=["ab" * 16])
    result = run(client, "workers", "drain", "web-1")
    assert (result.exit_code, "web-1 is shutting down" in result.stdout) == (0, True)
    assert client.requests == [("drain_worker", ("web-1",), {})]


def test_drain_reports_that_a_name_is_shared():
    assert "2 workers" in run(FakeClient(drain_worker=["ab" * 16, "cd" * 16]), "workers", "drain", "web").stdout
