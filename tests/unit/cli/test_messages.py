"""Snapshots of the command line's complete wording. Other tests check only values, commands and exit codes."""

import re
import shlex
from typing import Any

from syrupy.assertion import SnapshotAssertion

from tests.unit.cli.fake import FACTS, ID, FakeClient, run
from tq.diagnosis.tasks import suggest_next_steps

USAGE_ERRORS = (
    "list --state ded",
    "list --since yesterday",
    "list --limit 0",
    "list --cursor !!",
    "list --brokers http://b:1",
    "list --output csv",
    "list --every 0",
    "status xyz",
    "retry",
    "retry --state dead",
    "retry --state dead --alone",
    f"retry {ID} --state dead",
    "cancel --queue mail --wait 3s",
    "submit --type echo --priority 300",
    "submit --type echo --delay soon",
    "submit --type echo --header a",
    f"complete {ID} yes",
    "queues set mail",
    "queues --brokers b:1 pause mail",
    "keys create --name ci --role boss",
    "config init --nodes 2",
    "verify --runs 1 --minutes 1",
)
PARSER_PREFIX = re.compile(r"^Error: Invalid value( for \S+( / \S+)*( \(env var: \S+\))?)?: ")
"""The part of a usage error that Typer adds. It differs between Typer versions."""
TERMINAL_COMMANDS = ("cluster-status", "cluster-status --wide", "doctor", "failures", "workers", "jobs", "stats")
TASK_FACTS: tuple[dict[str, Any], ...] = (
    {"state": "pending", "ahead": 0},
    {"state": "pending", "ahead": 7},
    {"state": "pending", "has_worker": False},
    {"state": "pending", "paused": True},
    {"state": "pending", "limit": {"name": "concurrency"}},
    {"state": "scheduled"},
    {"state": "waiting"},
    {"state": "waiting", "reason": "asleep"},
    {"state": "waiting", "question": "PROMISE"},
    {"state": "running"},
    {"state": "completed"},
    {"state": "dead", "reason": "poison"},
    {"state": "dead", "is_undone": True},
    {"state": "skipped"},
    {"state": "expired"},
)


def three_nodes() -> dict[str, Any]:
    """Return the status of a three-node cluster in which n3 is down."""
    running = {"reachable": True, "standing": "votes", "lag": 0, "term": 3, "uptime_ms": 9_000, "version": "1.0"}
    return {
        "cluster": {"id": "c1", "name": "tq", "leader": "n1", "term": 3, "answered_by": "n1"},
        "may_lose": 0,
        "nodes": [
            {"id": "n1", "role": "leader", **running},
            {"id": "n2", "role": "follower", **running},
            {"id": "n3", "reachable": False, "standing": "votes", "reason": "Connection refused"},
        ],
    }


def test_usage_errors(snapshot: SnapshotAssertion) -> None:
    errors = {command: run(FakeClient(), *shlex.split(command)).stderr.splitlines()[-1] for command in USAGE_ERRORS}
    assert {command: PARSER_PREFIX.sub("", error) for command, error in errors.items()} == snapshot


def test_terminal_output(snapshot: SnapshotAssertion) -> None:
    transcript = ""
    for command in TERMINAL_COMMANDS:
        client = FakeClient(cluster_status=three_nodes(), crons=[])
        result = run(client, *command.split(), terminal=True, size=(100, 50))
        transcript += f"$ tq {command}\n{result.output}\n"
    assert transcript == snapshot


def test_explain_advice(snapshot: SnapshotAssertion) -> None:
    assert {str(facts): suggest_next_steps({**FACTS, "id": "ID", **facts}) for facts in TASK_FACTS} == snapshot
