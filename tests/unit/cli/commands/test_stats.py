"""tq stats."""

from __future__ import annotations

import json

from tests.unit.cli.fake import FakeClient, run
from tq.cli.commands.stats import flatten
from tq.cli.output import render
from tq.cli.output.stats_help import describe_stat
from tq.testing import memory_broker


def test_a_line_a_number_and_one_document() -> None:
    assert "tasks.pending\t4" in run(FakeClient(), "stats").stdout.splitlines()
    assert (
        f"tasks.pending  4      {describe_stat('tasks.pending')}"
        in run(FakeClient(), "stats", terminal=True).stdout.splitlines()
    )
    assert json.loads(run(FakeClient(), "stats", "-o", "json").stdout) == {"node": "n1", "tasks": {"pending": 4}}


def test_numbers_of_a_broker_have_a_word() -> None:
    with memory_broker() as broker:
        client = broker.client
        client.wait(client.submit("nobody", expires_in=1).id, 60)
        found = flatten(render.to_json(client.stats()))
    assert [name for name in found if not describe_stat(name)] == []


def test_flat() -> None:
    assert flatten({"a": {"b": {"c": 1}, "d": 2}, "e": 3}) == {"a.b.c": 1, "a.d": 2, "e": 3}


def test_what_is_for_programs_is_not_in_the_table() -> None:
    assert flatten(
        {"submit_seconds": {"count": 2, "sum": 0.1, "buckets": [[0.5, 2], [None, 0]]}, "events": [["mail", "dead", 1]]}
    ) == {"submit_seconds.count": 2, "submit_seconds.sum": 0.1, "events.mail.dead": 1}
