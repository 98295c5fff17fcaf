"""Tests for ``tq cluster-status``, ``tq cluster wait-ready`` and ``tq cluster transfer``."""

import json
import re
from typing import Any

import pytest
from typer.testing import Result

from tests.unit.cli.fake import NOW, FakeClient, run
from tq.errors import BrokerUnavailable, InvalidRequest

HEALTHY = "Healthy. Cluster tq (c1) tolerates 1 node failure. Leader: n1 (term 3)."


def test_status_prints_the_headline_and_nodes() -> None:
    result = run(FakeClient(), "cluster-status")
    header, line = result.stdout.splitlines()
    row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
    assert (row["id"], row["role"], row["reachable"], row["applied"]) == ("n1", "leader", "yes", "88")
    assert result.stderr.startswith("Healthy. ")
    shown = json.loads(run(FakeClient(), "cluster-status", "-o", "json").stdout)
    assert shown["nodes"][0]["term"] == 3


def make_three_nodes(**overrides: dict[str, Any]) -> dict[str, Any]:
    """Return the status of a cluster led by n1. ``overrides`` sets fields by node ID."""
    nodes: list[dict[str, Any]] = []
    for id in ("n1", "n2", "n3"):
        nodes.append(
            {
                "id": id,
                "role": "leader" if id == "n1" else "follower",
                "reachable": True,
                "term": 3,
                "leader": "n1",
                "last": 9,
                "commit": 9,
                "applied": 9,
                "checkpointed": 8,
                "lag": 0,
                "disk_free_bytes": 3 << 29,
                "sync_p99_ms": 1.25,
                "clock_offset_ms": -12,
                "uptime_ms": 3_700_000,
                "version": "0.1.0",
                "address": "127.0.0.1:7379",
                **overrides.get(id, {}),
            }
        )
    cluster = {"id": "c1", "name": "tq", "leader": "n1", "term": 3, "answered_by": "n2"}
    return {"cluster": cluster, "may_lose": 1, "nodes": nodes}


def make_idle_client(cluster_status: dict[str, Any]) -> FakeClient:
    """Return a client with no pending or failed tasks."""
    return FakeClient(cluster_status=cluster_status, queues=[], failures=[])


def status(cluster_status: dict[str, Any], *args: str) -> Result:
    return run(make_idle_client(cluster_status), "cluster-status", *args)


def test_status_includes_queue_problems() -> None:
    result = run(FakeClient(cluster_status=make_three_nodes()), "cluster-status")
    assert "queue mail, and 8 tasks" in result.stderr
    shown = json.loads(run(FakeClient(cluster_status=make_three_nodes()), "cluster-status", "-o", "json").stdout)
    assert [problem["code"] for problem in shown["problems"]] == ["no_worker", "dead"]


def test_revision_is_empty_for_older_nodes() -> None:
    header, *lines = status(make_three_nodes(n1={"revision": "25ce1269+dirty"})).stdout.splitlines()
    rows = [dict(zip(header.split("\t"), line.split("\t"), strict=True)) for line in lines]
    assert [row["revision"] for row in rows] == ["25ce1269+dirty", "", ""]


def test_tables_have_units_and_json_has_plain_numbers() -> None:
    result = status(make_three_nodes())
    header, line, *_ = result.stdout.splitlines()
    row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
    assert (row["disk_free"], row["sync_p99"], row["clock_offset"], row["uptime"], row["lag"]) == (
        "1.5 GiB",
        "1.2 ms",
        "-12 ms",
        "1h1m",
        "0",
    )
    assert result.stderr == f"{HEALTHY}\n"
    shown = json.loads(status(make_three_nodes(), "-o", "json").stdout)
    output = [{name: value for name, value in node.items() if value is not None} for node in shown["nodes"]]
    assert {**shown, "nodes": output} == make_three_nodes() | {"problems": []}


def test_unreachable_nodes_have_the_same_json_keys() -> None:
    cluster_status = make_three_nodes()
    cluster_status["nodes"][2] = {"id": "n3", "reachable": False, "reason": "Connection refused"}
    cluster_status["nodes"][1]["of a newer version"] = 7
    up, newer, down = json.loads(status(cluster_status, "-o", "json").stdout)["nodes"]
    assert list(up) == list(newer) == list(down)
    assert (down["role"], down["applied"], down["of a newer version"]) == (None, None, None)


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        ({"reachable": False, "reason": "Connection refused"}, "n3: cannot be reached: Connection refused"),
        ({"joining": True}, "n3: not a voter yet"),
        ({"disk_is_low": True}, "n3: its disk is nearly full"),
        (
            {"snapshot_refused": "4 bytes are free"},
            "n3: cannot catch up, because it has too little disk space for a snapshot: 4 b",
        ),
        ({"clock": "far"}, "n3: its clock is too far off"),
        ({"clock": "warn"}, "n3: its clock differs"),
        ({"raft": {"election_is_short": True}}, "n3: its log syncs are too slow"),
        ({"peers": {"n9": {"refused": "not of this cluster"}}}, "n3: rejects connections from n9: not of this cluster"),
        ({"peers": {"n2": {"refused": None, "reachable": False, "reason": "silence"}}}, "n3: cannot reach n2: silence"),
    ],
)
def test_status_reports_exactly_the_nodes_problem(node: dict[str, Any], expected: str) -> None:
    _, trouble = status(make_three_nodes(n3=node)).stderr.splitlines()
    assert trouble.startswith(expected)


def test_cluster_id_is_shortened_except_in_json() -> None:
    cluster_status = make_three_nodes()
    cluster_status["cluster"]["id"] = "dd0475bdafb71eb92507061e3c395912"
    assert "tq (dd0475bd…)" in status(cluster_status).stderr
    assert json.loads(status(cluster_status, "-o", "json").stdout)["cluster"] == cluster_status["cluster"]


def test_headline_reports_a_missing_quorum_or_leader() -> None:
    down = {"reachable": False, "reason": "Connection refused"}
    assert "no quorum: n2 can reach only 1 of 3" in status(make_three_nodes(n1=down, n3=down)).stderr
    leaderless = make_three_nodes()
    leaderless["cluster"]["leader"] = None
    assert "has no leader" in status(leaderless).stderr


def test_unreachable_node_is_reported_once() -> None:
    lost = {"n3": {"refused": "Connection refused", "reachable": False, "reason": "Connection refused"}}
    cluster_status = make_three_nodes(
        n1={"peers": lost}, n2={"peers": lost}, n3={"reachable": False, "reason": "Connection refused"}
    )
    assert status(cluster_status).stderr.count("Connection refused") == 1


# ---- on a terminal ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("width", [50, 80, 100, 200])
def test_status_table_fits_the_terminal(width: int) -> None:
    result = run(make_idle_client(make_three_nodes()), "cluster-status", terminal=True, size=(width, 24))
    lines = result.stdout.splitlines()
    assert [line.split()[:2] for line in lines[1:]] == [["n1", "leader"], ["n2", "follower"], ["n3", "follower"]]
    assert max(map(len, lines)) <= width
    assert ("hidden columns" in result.stderr) == (width < 80)


def test_wide_adds_columns_on_a_terminal_and_leaves_pipes_unchanged() -> None:
    default, wide = (
        run(make_idle_client(make_three_nodes()), "cluster-status", *args, terminal=True, size=(100, 24))
        for args in ([], ["--wide"])
    )
    assert "checkpointed" not in default.stdout
    assert "checkpointed" in wide.stdout
    assert status(make_three_nodes(), "--wide").stdout == status(make_three_nodes()).stdout


@pytest.mark.parametrize(("terminal", "label"), [(True, "voter"), (False, "votes")])
def test_membership_is_relabelled_only_on_a_terminal(terminal: bool, label: str) -> None:
    assert (
        label
        in run(
            make_idle_client(make_three_nodes(n1={"standing": "votes"})), "cluster-status", terminal=terminal
        ).stdout.split()
    )


def test_unreachable_node_has_the_role_down() -> None:
    down = {"id": "n3", "reachable": False, "reason": "Connection refused", "role": None}
    result = run(make_idle_client(make_three_nodes(n3=down)), "cluster-status", terminal=True)
    assert result.stdout.splitlines()[3].split()[:2] == ["n3", "down"]


# ---- wait-ready -----------------------------------------------------------------------------------------


def wait_ready(*answers: Any, args: tuple[str, ...] = ()) -> tuple[Result, list[float]]:
    """Run ``wait-ready`` against successive responses, repeating the last one. Sleeping advances the clock."""
    left, paused = list(answers), []

    def answer() -> Any:
        response = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(response, Exception):
            raise response
        return response

    client = FakeClient(cluster_status=answer)
    result = run(client, "cluster", "wait-ready", *args, pause=paused.append, now=lambda: NOW + sum(paused))
    return result, paused


def test_wait_ready_waits_for_a_leader_and_for_all_nodes() -> None:
    leaderless = make_three_nodes()
    leaderless["cluster"]["leader"] = None
    lagging, down = make_three_nodes(n2={"lag": 7}), make_three_nodes(n3={"reachable": False})
    result, paused = wait_ready(
        BrokerUnavailable("no broker answers"), leaderless, lagging, down, make_three_nodes(), args=("-v",)
    )
    assert (result.exit_code, len(paused)) == (0, 4)
    assert result.stderr.splitlines() == [
        "no broker answers",
        "the cluster has no leader",
        "2 of 3 nodes are reachable and up to date. Waiting for n2",
        "2 of 3 nodes are reachable and up to date. Waiting for n3",
        HEALTHY,
    ]


def test_standby_counts_as_ready() -> None:
    joins, spare = (make_three_nodes(n3={"joining": True, "standing": status}) for status in ("joins", "spare"))
    result, paused = wait_ready(joins, spare)
    assert (result.exit_code, len(paused)) == (0, 1)


def test_node_that_lags_only_by_new_entries_is_ready() -> None:
    def under_load(commit: int, lag: int) -> dict[str, Any]:
        return make_three_nodes(n1={"commit": commit}, n2={"lag": lag})

    result, paused = wait_ready(under_load(100, 5), under_load(200, 101), under_load(300, 100), under_load(300, 100))
    assert (result.exit_code, len(paused)) == (0, 2)


def test_wait_ready_reports_the_missing_node_on_timeout() -> None:
    result, paused = wait_ready(make_three_nodes(n3={"reachable": False}), args=("--within", "5s"))
    assert result.exit_code == 1
    assert "not ready within 5s: 2 of 3 nodes are reachable and up to date. Waiting for n3" in result.stderr
    assert 5 <= sum(paused) < 6


def test_wait_ready_accepts_fewer_nodes_if_requested() -> None:
    result, paused = wait_ready(make_three_nodes(n3={"reachable": False}), args=("--nodes", "2", "-o", "json"))
    assert (result.exit_code, paused) == (0, [])
    assert json.loads(result.stdout)["cluster"]["leader"] == "n1"


def test_unformed_cluster_reports_the_missing_node() -> None:
    waits = "n1 waits for n2 (Connection refused) to form the cluster"
    me = {"id": "n1", "role": "waiting", "reachable": True, "waits": waits}
    cluster_status = {
        "cluster": {"id": None, "name": "tq", "leader": None, "term": None, "answered_by": "n1", "waits": waits},
        "may_lose": 0,
        "nodes": [me, {"id": "n2", "reachable": False, "reason": "Connection refused"}],
    }
    assert run(make_idle_client(cluster_status), "cluster-status").stderr.splitlines() == [
        f"Unavailable. Cluster tq has not formed yet: {waits}",
        "n2: cannot be reached: Connection refused. If it is running, check the network, its host name and its "
        "replication port. Otherwise, start it",
    ]
    result, _paused = wait_ready(cluster_status, args=("--within", "1s"))
    assert f"not ready within 1s: {waits}" in result.stderr


def test_transfer_prints_the_new_leader() -> None:
    client = FakeClient()
    result = run(client, "cluster", "transfer", "n2")
    assert (result.exit_code, result.stderr) == (0, "n2 is now the leader\n")
    assert client.requests == [("transfer_leadership", ("n2",), {})]
    assert run(FakeClient(), "cluster", "transfer").stderr == "n2 is now the leader\n"
    assert json.loads(run(FakeClient(), "cluster", "transfer", "-o", "json").stdout) == {"leader": "n2"}


def test_transfer_fails_if_the_target_does_not_become_leader() -> None:
    result = run(FakeClient(), "cluster", "transfer", "n3")
    assert result.exit_code == 1
    assert "n2 became the leader instead of n3" in result.stderr
    refused = InvalidRequest("n3 cannot lead now: its clock is wrong")
    result = run(FakeClient(transfer_leadership=refused), "cluster", "transfer", "n3")
    assert result.exit_code != 0
    assert "its clock is wrong" in result.stderr


def test_wait_ready_rejects_more_nodes_than_exist() -> None:
    result = run(FakeClient(), "cluster", "wait-ready", "--nodes", "3", "--within", "0")
    assert (result.exit_code, "only 1 node, but --nodes is 3" in result.stderr) == (1, True)


def test_cluster_status_has_an_alias() -> None:
    assert run(FakeClient(), "cluster", "status").stdout == run(FakeClient(), "cluster-status").stdout


def test_status_shows_the_formats_of_the_nodes_that_report_them() -> None:
    result = status(make_three_nodes(n1={"log_format": 7, "store_format": 2}, n2={"log_format": 7, "store_format": 1}))
    assert re.search(r"Log format 7.*format 1 \(without.* n2.*format 2 \(with .* n1", result.stderr)


@pytest.mark.parametrize(("newest", "is_open"), [(8, True), (7, False), (None, False)])
def test_status_shows_whether_the_downgrade_window_is_open(newest: int | None, is_open: bool) -> None:
    result = status(make_three_nodes(n1={"log_format": 7, "store_format": 2, "newest_log_format": newest}))
    assert ("downgrade window is open" in result.stderr) == is_open


def test_disagreement_without_a_majority_degrades_the_cluster() -> None:
    result = status(make_three_nodes(n1={"disagreements": {"n2": 8}}, n2={"disagreements": {"n1": 8}}))
    assert result.stderr.startswith("Degraded")
    assert result.stderr.count("entry 8") == 2
