"""Tests for node descriptions, node problems and the commands that fix them."""

from typing import Any

import pytest

from tests.unit.diagnosis.sample_clusters import DOWN, GIB, THREE, cluster, copy
from tq.diagnosis.nodes import describe_membership, find_node_problems, format_headline

EMPTY_REASON = "n3 has another data directory [...]. If that is lost, run tq cluster add n3; or stop the node"


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        ({"standing": "votes"}, ""),
        ({}, ""),
        ({"standing": "spare", "copy": None}, "non-voting standby"),
        ({"standing": "joins", "copy": copy(whole=None)}, "joining: the leader is preparing a snapshot"),
        (
            {"standing": "joins", "copy": copy(GIB, 3 * GIB + GIB // 2, left_s=125)},
            "joining: has 1.0 of 3.5 GiB, about 2\xa0min left",
        ),
        ({"standing": "votes", "copy": copy(70, 900)}, "has 70 of 900 bytes"),
    ],
)
def test_membership_is_described(node: dict[str, Any], expected: str) -> None:
    assert describe_membership(node) == expected


@pytest.mark.parametrize(
    ("status", "code", "command"),
    [
        (cluster(*THREE, n3=DOWN), "node_down", "tq cluster add NODE"),
        (cluster(*THREE, "votes", "votes", n3=DOWN), "node_down", "tq cluster remove n3"),
        (cluster(*THREE, "spare", n3=DOWN), "node_down", "tq cluster remove n3"),
        (cluster(*THREE, "spare", "spare", n3=DOWN, n4={"copy": copy()}), "node_down", "tq cluster remove n3"),
        (cluster(*THREE, "spare", n4=DOWN), "node_down", "tq cluster remove n4"),
        (cluster("votes", "votes"), "even", "tq cluster add NODE"),
        (cluster(*THREE, "spare", n4={"copy": copy(speed=1, log=2)}), "slow_copy", "tq cluster remove n4"),
        (cluster(*THREE, n1={"listed": ["n1", "n2"]}), "peers", ""),
        (cluster("removed", *THREE), "removed", "tq cluster-status"),
    ],
)
def test_each_problem_suggests_the_right_command(status: dict[str, Any], code: str, command: str) -> None:
    (problem,) = find_node_problems(status)
    assert (problem.code, problem.command) == (code, command)


@pytest.mark.parametrize(("corrupt", "command"), [(["n3"], "tq cluster add n3"), (["n2", "n3"], "tq restore --help")])
def test_repair_is_suggested_only_with_a_quorum(corrupt, command):
    reports = {"corrupt_nodes": dict.fromkeys(corrupt, "wrong checksum")}
    problems = find_node_problems(cluster(*THREE, n1=reports, **dict.fromkeys(corrupt, DOWN)))
    assert {problem.command for problem in problems if problem.code == "corrupt"} == {command}


def test_standby_or_change_in_progress_is_not_a_problem() -> None:
    assert list(find_node_problems(cluster(*THREE, "spare"))) == []
    assert list(find_node_problems(cluster("votes", "leaves", "votes", "votes"))) == []


def test_waiting_nodes_share_one_add_command() -> None:
    new = {"reachable": True, "reason": None, "peer": "n4:7380", "address": "n4:7379", "version": "0.3.0"}
    lost = new | {"id": "n6", "reachable": False, "reason": "silence"}
    defaults = {"newcomers": [{"id": "n4", **new}, {"id": "n5", **new}, lost]}
    ready, away, down = find_node_problems(cluster(*THREE, n1=defaults, n3=DOWN))
    assert (str(ready), ready.command) == ("n4 and n5 are waiting to be added to the cluster", "tq cluster add n4 n5")
    assert str(away).startswith("n6 is waiting to be added, but cannot be reached at its announced address n4:7380")
    assert down.command == "tq cluster add n4 n5"


def test_joining_node_waits_for_an_unreachable_voter() -> None:
    _, joins, _ = find_node_problems(cluster(*THREE, "joins", "joins", n3=DOWN))
    assert joins.text.endswith("when n3 can be reached again or has been removed")


def test_node_that_receives_a_copy_is_not_down() -> None:
    """Its status responses are queued behind the copy."""
    assert list(find_node_problems(cluster(*THREE, "spare", n4=DOWN | {"copy": copy()}))) == []


def test_slow_copy_reports_both_speeds() -> None:
    slow = copy(speed=GIB // 1024, log=3 * GIB // 1024)
    (problem,) = find_node_problems(cluster(*THREE, "joins", "joins", n4={"copy": slow}, n5={"standing": "spare"}))
    assert problem.text == "cannot catch up: it receives 1.0 MiB/s, and the log grows by 3.0 MiB/s"


def test_outdated_peer_lists_are_reported_once() -> None:
    old = {"listed": ["n1", "n2"]}
    (problem,) = find_node_problems(cluster(*THREE, n1=old, n2=old, n3={"listed": ["n1", "n2", "n3"]}))
    assert "on n1 and n2" in problem.text
    assert problem.action == "list n1, n2 and n3 in cluster.peers"
    waits = {"id": "n9", "reachable": True, "reason": None}
    problems = find_node_problems(cluster(*THREE, n1={"listed": ["n1", "n2", "n3", "n9"], "newcomers": [waits]}))
    assert [problem.code for problem in problems] == ["waiting"]


def test_only_voters_count_toward_the_quorum() -> None:
    """One voter and two non-voters are down, so the cluster still has a quorum."""
    assert "Leader: n1 (term 3)" in format_headline(cluster(*THREE, "joins", "joins", n3=DOWN, n4=DOWN, n5=DOWN))
    assert "no quorum: n1 can reach only 1 of 3" in format_headline(cluster(*THREE, "joins", "joins", n2=DOWN, n3=DOWN))
    assert "no longer includes n1" in format_headline(cluster("removed", *THREE))


@pytest.mark.parametrize(
    ("status", "verdict"),
    [
        (cluster(*THREE), "Healthy"),
        (cluster("votes") | {"may_lose": 0}, "Healthy"),
        (cluster(*THREE, "spare", n4=DOWN), "Healthy"),
        (cluster(*THREE) | {"may_lose": 0}, "Degraded"),
        (cluster(*THREE, "votes", "votes", n5=DOWN), "Degraded"),
        (cluster(*THREE, n2={"disk_is_low": True}), "Degraded"),
        (cluster(*THREE, n2=DOWN, n3=DOWN), "Unavailable"),
        (cluster("removed", *THREE), "Removed"),
    ],
)
def test_the_headline_starts_with_the_verdict(status: dict[str, Any], verdict: str) -> None:
    assert format_headline(status).startswith(f"{verdict}. ")


def test_adding_a_node_is_not_suggested_without_a_quorum() -> None:
    problems = find_node_problems(cluster(*THREE, n2=DOWN, n3=DOWN))
    assert {problem.command for problem in problems if problem.code == "node_down"} == {"tq restore --help"}


def test_peer_list_with_future_nodes_is_not_reverted() -> None:
    (problem,) = find_node_problems(cluster("votes", n1={"listed": ["n1", "n2", "n3"]}))
    assert "n2 and n3" in problem.text
    assert problem.action != "list n1 in cluster.peers"


@pytest.mark.parametrize(
    ("kind", "reason", "command"),
    [
        ("empty", "any wording", "tq cluster add n3"),
        ("duplicate", EMPTY_REASON, "tq cluster-status"),
        ("other", EMPTY_REASON, "tq cluster add NODE"),
    ],
)
def test_the_kind_of_a_rejection_decides_the_advice(kind: str, reason: str, command: str) -> None:
    connection = {"peers": {"n3": {"refused": reason, "refused_kind": kind}}}
    (problem,) = find_node_problems(cluster(*THREE, n1=connection, n3={**DOWN, "reason": reason}))
    assert problem.command == command


def test_a_node_that_another_member_reaches_is_not_offered_for_removal() -> None:
    (problem,) = find_node_problems(cluster(*THREE, "spare", n2={"peers": {"n3": {"reachable": True}}}, n3=DOWN))
    assert (problem.code, problem.command) == ("node_down", "tq cluster-status")


@pytest.mark.parametrize("partner", [DOWN, {"copy": copy()}])
def test_a_new_node_names_the_partner_that_it_waits_for(partner: dict[str, Any]) -> None:
    joining, _ = find_node_problems(cluster(*THREE, "joins", "joins", n5=partner))
    assert (joining.about, "n5" in joining.text) == ("n4", True)


@pytest.mark.parametrize("reason", ["timed out", "No route to host", "Connection refused", "Name or service not known"])
@pytest.mark.parametrize(
    ("extra", "down"),
    [((), "n3"), ((), "n2 n3"), (("spare",), "n3"), (("spare",), "n4"), (("leaves",), "n4"), (("votes",) * 2, "n3")],
)
def test_unreachable_node_may_be_partitioned(extra: tuple[str, ...], down: str, reason: str) -> None:
    status = cluster(*THREE, *extra, **{name: {**DOWN, "reason": reason} for name in down.split()})
    assert {"network" in problem.action for problem in find_node_problems(status)} == {True}


@pytest.mark.parametrize(
    ("warnings", "levels", "urgencies"),
    [
        (["a", "b", "c"], ["urgent", "warning", "note"], ["now", "today", "today"]),
        (["a"], ["urgent", "note"], ["now"]),
        (["a"], None, ["today"]),
    ],
)
def test_urgency_of_warnings(warnings: list[str], levels: list[str] | None, urgencies: list[str]) -> None:
    status = cluster(*THREE, n2={"warnings": warnings, "warning_levels": levels})
    assert [problem.urgency for problem in find_node_problems(status)] == urgencies
