"""Tests for ``tq stats``."""

import json

from tests.unit.cli.fake import FakeClient, run
from tq.cli.commands.stats import flatten
from tq.cli.output import render
from tq.cli.output.stats_help import describe_stat
from tq.testing import memory_broker


def test_stats_print_as_lines_or_json() -> None:
    assert "tasks.pending\t4" in run(FakeClient(), "stats").stdout.splitlines()
    assert (
        f"tasks.pending  4      {describe_stat('tasks.pending')}"
        in run(FakeClient(), "stats", terminal=True).stdout.splitlines()
    )
    assert json.loads(run(FakeClient(), "stats", "-o", "json").stdout) == {"node": "n1", "tasks": {"pending": 4}}


def test_every_broker_statistic_has_a_description() -> None:
    with memory_broker() as broker:
        client = broker.client
        client.wait(client.submit("nobody", expires_in=1).id, 60)
        values = flatten(render.to_json(client.stats()))
    assert [name for name in values if not describe_stat(name)] == []


def test_flatten_joins_names_with_dots() -> None:
    assert flatten({"a": {"b": {"c": 1}, "d": 2}, "e": 3}) == {"a.b.c": 1, "a.d": 2, "e": 3}


def test_flatten_omits_buckets_and_expands_events() -> None:
    assert flatten(
        {"submit_seconds": {"count": 2, "sum": 0.1, "buckets": [[0.5, 2], [None, 0]]}, "events": [["mail", "dead", 1]]}
    ) == {"submit_seconds.count": 2, "submit_seconds.sum": 0.1, "events.mail.dead": 1}
