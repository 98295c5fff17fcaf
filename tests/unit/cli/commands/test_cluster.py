"""tq cluster-status and tq cluster: the nodes."""

from __future__ import annotations

import json
from typing import Any

import pytest
from typer.testing import Result

from tests.unit.cli.fake import NOW, FakeClient, run
from tq.errors import BrokerUnavailable, InvalidRequest

HEALTHY = "Healthy. Cluster tq (c1) tolerates 1 node failure. Leader: n1 (term 3)."


def test_cluster_status() -> None:
    result = run(FakeClient(), "cluster-status")
    header, line = result.stdout.splitlines()
    row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
    assert (row["id"], row["role"], row["reachable"], row["applied"]) == ("n1", "leader", "yes", "88")
    assert result.stderr.startswith("Healthy. ")
    shown = json.loads(run(FakeClient(), "cluster-status", "-o", "json").stdout)
    assert shown["nodes"][0]["term"] == 3


def three(**more: dict[str, Any]) -> dict[str, Any]:
    """A cluster whose n1 leads. more: by node, fields of it."""
    nodes: list[dict[str, Any]] = []
    for id in ("n1", "n2", "n3"):
        nodes.append(
            {
                "id": id, "role": "leader" if id == "n1" else "follower", "reachable": True, "term": 3, "leader": "n1",
                "last": 9, "commit": 9, "applied": 9, "checkpointed": 8, "lag": 0, "disk_free_bytes": 3 << 29,
                "sync_p99_ms": 1.25, "clock_offset_ms": -12, "uptime_ms": 3_700_000, "version": "0.1.0",
                "address": "127.0.0.1:7379", **more.get(id, {}),
            }
        )  # fmt: skip
    cluster = {"id": "c1", "name": "tq", "leader": "n1", "term": 3, "answered_by": "n2"}
    return {"cluster": cluster, "may_lose": 1, "nodes": nodes}


def calm(found: dict[str, Any]) -> FakeClient:
    """Nothing waits or has failed."""
    return FakeClient(cluster_status=found, queues=[], failures=[])


def status(found: dict[str, Any], *args: str) -> Result:
    return run(calm(found), "cluster-status", *args)


def test_what_waits_for_somebody_is_told_too() -> None:
    result = run(FakeClient(cluster_status=three()), "cluster-status")
    assert "queue mail, and 8 tasks" in result.stderr
    shown = json.loads(run(FakeClient(cluster_status=three()), "cluster-status", "-o", "json").stdout)
    assert [problem["code"] for problem in shown["problems"]] == ["no_worker", "dead"]


def test_a_node_that_is_too_old_to_say_its_commit_is_shown_as_it_is() -> None:
    header, *lines = status(three(n1={"revision": "25ce1269+dirty"})).stdout.splitlines()
    rows = [dict(zip(header.split("\t"), line.split("\t"), strict=True)) for line in lines]
    assert [row["revision"] for row in rows] == ["25ce1269+dirty", "", ""]


def test_cluster_status_has_units_for_people_and_plain_numbers_for_programs() -> None:
    result = status(three())
    header, line, *_ = result.stdout.splitlines()
    row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
    assert (row["disk_free"], row["sync_p99"], row["clock_offset"], row["uptime"], row["lag"]) == (
        "1.5 GiB", "1.2 ms", "-12 ms", "1h1m", "0"
    )  # fmt: skip
    assert result.stderr == f"{HEALTHY}\n"
    shown = json.loads(status(three(), "-o", "json").stdout)
    said = [{name: value for name, value in node.items() if value is not None} for node in shown["nodes"]]
    assert {**shown, "nodes": said} == three() | {"problems": []}


def test_each_node_has_the_same_keys_also_when_it_is_down() -> None:
    found = three()
    found["nodes"][2] = {"id": "n3", "reachable": False, "reason": "Connection refused"}
    found["nodes"][1]["of a newer version"] = 7
    up, newer, down = json.loads(status(found, "-o", "json").stdout)["nodes"]
    assert list(up) == list(newer) == list(down)
    assert (down["role"], down["applied"], down["of a newer version"]) == (None, None, None)


@pytest.mark.parametrize(
    ("node", "told"),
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
        ({"raft": {"election_is_short": True}}, "n3: its disk is too slow"),
        ({"peers": {"n9": {"refused": "not of this cluster"}}}, "n3: rejects connections from n9: not of this cluster"),
        ({"peers": {"n2": {"refused": None, "reachable": False, "reason": "silence"}}}, "n3: cannot reach n2: silence"),
    ],
)
def test_cluster_status_tells_what_is_wrong_and_nothing_else(node: dict[str, Any], told: str) -> None:
    _, trouble = status(three(n3=node)).stderr.splitlines()
    assert trouble.startswith(told)


def test_a_long_id_is_shortened_for_people_alone() -> None:
    found = three()
    found["cluster"]["id"] = "dd0475bdafb71eb92507061e3c395912"
    assert "tq (dd0475bd…)" in status(found).stderr
    assert json.loads(status(found, "-o", "json").stdout)["cluster"] == found["cluster"]


def test_without_a_majority_or_a_leader_that_comes_first() -> None:
    down = {"reachable": False, "reason": "Connection refused"}
    assert "no quorum: n2 can reach only 1 of 3" in status(three(n1=down, n3=down)).stderr
    leaderless = three()
    leaderless["cluster"]["leader"] = None
    assert "has no leader" in status(leaderless).stderr


def test_that_a_dead_node_cannot_be_reached_is_told_once() -> None:
    lost = {"n3": {"refused": "Connection refused", "reachable": False, "reason": "Connection refused"}}
    found = three(n1={"peers": lost}, n2={"peers": lost}, n3={"reachable": False, "reason": "Connection refused"})
    assert status(found).stderr.count("Connection refused") == 1


# ---- on a terminal ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("width", [50, 80, 100, 200])
def test_no_line_breaks_in_a_terminal(width: int) -> None:
    result = run(calm(three()), "cluster-status", terminal=True, size=(width, 24))
    lines = result.stdout.splitlines()
    assert [line.split()[:2] for line in lines[1:]] == [["n1", "leader"], ["n2", "follower"], ["n3", "follower"]]
    assert max(map(len, lines)) <= width
    assert ("hidden columns" in result.stderr) == (width < 80)


def test_wide_adds_columns_on_a_terminal_and_leaves_pipes_unchanged() -> None:
    default, wide = (
        run(calm(three()), "cluster-status", *args, terminal=True, size=(100, 24)) for args in ([], ["--wide"])
    )
    assert "checkpointed" not in default.stdout
    assert "checkpointed" in wide.stdout
    assert status(three(), "--wide").stdout == status(three()).stdout


@pytest.mark.parametrize(("terminal", "label"), [(True, "voter"), (False, "votes")])
def test_membership_is_relabelled_only_on_a_terminal(terminal: bool, label: str) -> None:
    assert label in run(calm(three(n1={"standing": "votes"})), "cluster-status", terminal=terminal).stdout.split()


def test_a_node_that_is_down_has_that_for_a_role() -> None:
    down = {"id": "n3", "reachable": False, "reason": "Connection refused", "role": None}
    result = run(calm(three(n3=down)), "cluster-status", terminal=True)
    assert result.stdout.splitlines()[3].split()[:2] == ["n3", "down"]


# ---- wait-ready -----------------------------------------------------------------------------------------


def wait_ready(*answers: Any, args: tuple[str, ...] = ()) -> tuple[Result, list[float]]:
    """Time passes with the pauses. The last answer stays."""
    left, paused = list(answers), []

    def answer() -> Any:
        found = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(found, Exception):
            raise found
        return found

    client = FakeClient(cluster_status=answer)
    result = run(client, "cluster", "wait-ready", *args, pause=paused.append, now=lambda: NOW + sum(paused))
    return result, paused


def test_wait_ready_waits_for_a_leader_and_for_all_nodes() -> None:
    leaderless = three()
    leaderless["cluster"]["leader"] = None
    lagging, down = three(n2={"lag": 7}), three(n3={"reachable": False})
    result, paused = wait_ready(
        BrokerUnavailable("no broker answers"), leaderless, lagging, down, three(), args=("-v",)
    )
    assert (result.exit_code, len(paused)) == (0, 4)
    assert result.stderr.splitlines() == [
        "no broker answers",
        "the cluster has no leader",
        "2 of 3 nodes are reachable and up to date. Waiting for n2",
        "2 of 3 nodes are reachable and up to date. Waiting for n3",
        HEALTHY,
    ]


def test_a_spare_is_ready_without_a_vote() -> None:
    joins, spare = (three(n3={"joining": True, "standing": standing}) for standing in ("joins", "spare"))
    result, paused = wait_ready(joins, spare)
    assert (result.exit_code, len(paused)) == (0, 1)


def test_under_load_a_node_is_ready_that_lags_by_what_came_a_moment_ago() -> None:
    def under_load(commit: int, lag: int) -> dict[str, Any]:
        return three(n1={"commit": commit}, n2={"lag": lag})

    result, paused = wait_ready(under_load(100, 5), under_load(200, 101), under_load(300, 100), under_load(300, 100))
    assert (result.exit_code, len(paused)) == (0, 2)


def test_wait_ready_says_what_is_missing_when_the_time_is_over() -> None:
    result, paused = wait_ready(three(n3={"reachable": False}), args=("--within", "5s"))
    assert result.exit_code == 1
    assert "not ready within 5s: 2 of 3 nodes are reachable and up to date. Waiting for n3" in result.stderr
    assert 5 <= sum(paused) < 6


def test_wait_ready_is_content_with_fewer_nodes_if_asked() -> None:
    result, paused = wait_ready(three(n3={"reachable": False}), args=("--nodes", "2", "-o", "json"))
    assert (result.exit_code, paused) == (0, [])
    assert json.loads(result.stdout)["cluster"]["leader"] == "n1"


def test_a_cluster_that_is_not_formed_says_for_whom_it_waits() -> None:
    waits = "n1 waits for n2 (Connection refused) to form the cluster"
    me = {"id": "n1", "role": "waiting", "reachable": True, "waits": waits}
    found = {
        "cluster": {"id": None, "name": "tq", "leader": None, "term": None, "answered_by": "n1", "waits": waits},
        "may_lose": 0,
        "nodes": [me, {"id": "n2", "reachable": False, "reason": "Connection refused"}],
    }
    assert run(calm(found), "cluster-status").stderr.splitlines() == [
        f"Unavailable. Cluster tq has not formed yet: {waits}",
        "n2: cannot be reached: Connection refused. Start its broker or its machine",
    ]
    result, _paused = wait_ready(found, args=("--within", "1s"))
    assert f"not ready within 1s: {waits}" in result.stderr


def test_transfer_says_who_leads() -> None:
    client = FakeClient()
    result = run(client, "cluster", "transfer", "n2")
    assert (result.exit_code, result.stderr) == (0, "n2 is now the leader\n")
    assert client.requests == [("transfer_leadership", ("n2",), {})]
    assert run(FakeClient(), "cluster", "transfer").stderr == "n2 is now the leader\n"
    assert json.loads(run(FakeClient(), "cluster", "transfer", "-o", "json").stdout) == {"leader": "n2"}


def test_transfer_fails_when_another_node_leads_or_none_can() -> None:
    result = run(FakeClient(), "cluster", "transfer", "n3")
    assert result.exit_code == 1
    assert "n2 became the leader instead of n3" in result.stderr
    refused = InvalidRequest("n3 cannot lead now: its clock is wrong")
    result = run(FakeClient(transfer_leadership=refused), "cluster", "transfer", "n3")
    assert result.exit_code != 0
    assert "its clock is wrong" in result.stderr


def test_wait_ready_for_more_nodes_than_there_are() -> None:
    result = run(FakeClient(), "cluster", "wait-ready", "--nodes", "3", "--within", "0")
    assert (result.exit_code, "only 1 node, but --nodes is 3" in result.stderr) == (1, True)


def test_status_is_found_under_both_names() -> None:
    assert run(FakeClient(), "cluster", "status").stdout == run(FakeClient(), "cluster-status").stdout
