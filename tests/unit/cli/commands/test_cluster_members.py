"""Tests for ``tq cluster add`` and ``tq cluster remove``, with a fake cluster that advances on each poll."""

from collections.abc import Callable
from typing import Any

import pytest
from typer.testing import Result

from tests.unit.cli.fake import NOW, FakeClient, run
from tq.errors import Backpressure, BrokerUnavailable, InvalidRequest


class Cluster:
    """A fake cluster whose membership change advances on each poll.

    Attributes:
        steps: The voters after each remaining step of the change.
        busy: How many requests are rejected because the previous change is not committed.
        emptied: The members that restarted with an empty data directory.
        asked: The nodes for which a change was requested.
    """

    def __init__(self, voters: str = "abc", *steps: str, waits: str = "de") -> None:
        self.time = NOW
        self.voters = list(voters)
        self.members = list(voters)
        self.steps = [list(names) for names in steps]
        self.waits = waits
        self.requests: list[str] = []
        self.requested_at = NOW
        self.busy = 0
        self.emptied: list[str] = []
        self.fields: dict[str, dict[str, Any]] = {}  # These override the status of a node.
        self.client = FakeClient()

    def run(self, *args: str, **options: Any) -> Result:
        self.client = client = FakeClient(
            cluster_status=self.status,
            plan_nodes=self.plan,
            add_node=self.change(self.members.append),
            remove_node=self.change(self.members.remove),
        )
        return run(client, "cluster", *args, pause=self.pause, now=lambda: self.time, **options)

    def pause(self, seconds: float) -> None:
        self.time += seconds

    def status(self) -> dict[str, Any]:
        if self.time >= self.requested_at + 1:  # The replaced nodes have restarted.
            self.emptied = [name for name in self.emptied if name not in self.requests]
        nodes = [{"id": name, "reachable": name not in self.emptied, "snapshot": None} for name in self.members]
        nodes = [node | self.fields.get(str(node["id"]), {}) for node in nodes]
        nodes[0]["newcomers"] = [{"id": name, "reachable": True} for name in self.waits if name not in self.members]
        return {"cluster": {"leader": self.voters[0]}, "may_lose": 1, "nodes": nodes}

    def plan(self, add: list[str] | None = None, remove: list[str] | None = None) -> dict[str, Any]:
        if unknown := set(add or ()) - {*self.waits, *self.members}:
            raise InvalidRequest(f"no node has heard of {min(unknown)}")
        if self.requests and self.steps:
            self.voters = self.steps.pop(0)
        replaced = [name for name in add or () if name in self.emptied]
        return {"members": list(self.members), "voters": self.voters, "steps": list(self.steps), "replaced": replaced}

    def change(self, do: Callable[[str], object]) -> Callable[[str], None]:
        def ask(name: str) -> None:
            if self.busy:
                self.busy -= 1
                raise Backpressure("the change of voters before is not committed yet", retry_after=0.5)
            if name not in self.emptied or do != self.members.append:
                do(name)
            self.requests.append(name)
            self.requested_at = self.time

        return ask


def test_add_shows_the_plan_confirms_and_waits_for_voters() -> None:
    cluster = Cluster("abc", "abcd", "abcde")
    cluster.busy = 3
    result = cluster.run("add", "d", "e", interactive=True, text="y\n")
    assert result.stderr.replace(" y\n", "").splitlines() == [  # Older versions of typer echo the answer.
        "  stage     voters  failures tolerated",
        "  now            3                   1",
        "  during         4                   1",
        "  after          5                   2",
        "Add d and e? [y/N]:d and e are voters. The cluster tolerates 2 node failures",
    ]
    assert cluster.requests == ["d", "e"]


def test_single_new_node_becomes_a_standby() -> None:
    result = Cluster().run("add", "d", "--yes")
    assert result.stderr.splitlines()[1:] == [
        "  now            3                   1",
        "  after          3                   1",
        "d is a non-voting follower, on standby to replace a removed voter",
    ]


def test_remove_waits_until_the_node_has_left() -> None:
    cluster = Cluster("abcd", "acd")
    cluster.busy = 1
    result = cluster.run("remove", "b", "--yes")
    assert (
        result.stderr.splitlines()[-1]
        == "b is no longer a member. Stop its broker. The cluster tolerates 1 node failure"
    )


def test_remove_reports_that_the_replacement_is_not_a_voter_yet() -> None:
    result = Cluster("abc", "ac", "acd").run("remove", "b", "--yes")
    assert "cannot tolerate a node failure until d can vote" in result.stderr
    assert "tq cluster wait-ready" in result.stderr


def test_unreachable_node_reduces_the_reported_tolerance() -> None:
    cluster = Cluster("abcde", "abcd", "abc")
    cluster.emptied = ["b"]
    assert cluster.run("remove", "d", "e", "--dry-run").stdout.splitlines()[1:] == [
        "  now            5                   1",
        "  during         4                   0",
        "  after          3                   0",
        "b cannot be reached",
    ]
    cluster.steps = [list("abc")]
    assert cluster.run("remove", "d", "e", "--yes").stderr.endswith(
        "Stop their brokers. The cluster cannot tolerate a node failure\n"
    )


def test_progress_names_an_unreachable_node() -> None:
    """Such as the standby that would replace the removed voter."""
    cluster = Cluster("abcd")
    cluster.emptied = ["d"]
    plan, end = cluster.plan, NOW + 7

    def still(**changes: Any) -> dict[str, Any]:
        planned = plan(**changes)
        return planned if cluster.time > end else {**planned, "members": list("abcd")}

    cluster.plan = still  # type: ignore[method-assign]
    result = cluster.run("remove", "b", "--yes")
    assert [line.partition(":")[0] for line in result.stderr.splitlines()[-3:-1]] == ["d cannot be reached"] * 2


@pytest.mark.parametrize("typed", [("add", "e"), ("remove", "a")])
def test_dry_run_or_declining_changes_nothing(typed: tuple[str, ...]) -> None:
    cluster = Cluster("abcd", "bcd")
    assert "after          3" in cluster.run(*typed, "--dry-run").stdout
    assert cluster.run(*typed, interactive=True, text="n\n").exit_code == 1
    assert cluster.run(*typed).exit_code == 2
    assert cluster.requests == []


def test_unknown_node_is_rejected_after_a_short_wait() -> None:
    cluster = Cluster()
    result = cluster.run("add", "x", "--yes")
    assert "no node has heard of x" in result.stderr
    assert 4 < cluster.time - NOW < 8


@pytest.mark.parametrize(("tried_after", "ends_after"), [(9, 9), (1_000, 15)])
def test_add_waits_for_the_first_connection_attempt(tried_after: int, ends_after: int) -> None:
    cluster = Cluster()
    status = cluster.status

    def dropped() -> dict[str, Any]:
        cluster_status = status()
        is_untried = cluster.time < NOW + tried_after
        newcomer = {"id": "d", "reachable": False, "reason": "no connection", "is_untried": is_untried}
        cluster_status["nodes"][0]["newcomers"] = [newcomer]
        return cluster_status

    cluster.status = dropped  # type: ignore[method-assign]
    cluster.run("add", "d", "--dry-run")
    assert ends_after <= cluster.time - NOW < ends_after + 1


def test_ctrl_c_leaves_the_change_running() -> None:
    cluster = Cluster("abc", "abcd", "abcde")

    def pause(_seconds: float) -> None:
        raise KeyboardInterrupt

    cluster.pause = pause  # type: ignore[method-assign]
    result = cluster.run("add", "d", "e", "--yes")
    assert (result.exit_code, cluster.requests) == (130, ["d", "e"])
    assert "tq cluster-status" in result.stderr


def test_member_with_an_empty_directory_is_replaced_after_confirmation() -> None:
    cluster = Cluster("abc")
    cluster.emptied = ["b"]
    question = "Permanently discard its old data directory?"
    assert "directory of b would be permanently discarded" in cluster.run("add", "b", "--dry-run").stdout
    refused = cluster.run("add", "b", interactive=True, text="n\n")
    assert question in refused.output
    assert cluster.requests == []
    result = cluster.run("add", "b", interactive=True, text="y\n")
    assert cluster.requests == ["b"]
    assert cluster.emptied == [], "the command waits until the node is running"
    assert "Add b?" not in result.output
    assert "b is a voter. The cluster tolerates 1 node failure" in result.stderr


def test_repair_does_not_report_the_expected_rejection_of_the_old_directory() -> None:
    class RepairedCluster(Cluster):
        def pause(self, seconds: float) -> None:
            super().pause(seconds)
            self.fields.pop("a", None)

    cluster, rejection = RepairedCluster(), "Start b with the rebuilt directory"
    cluster.emptied = ["b"]
    cluster.fields = {"a": {"corrupt_nodes": {"b": "wrong checksum"}}, "b": {"reason": rejection}}
    result = cluster.run("add", "b", "--yes")
    assert (result.exit_code, cluster.requests) == (0, ["b"])
    assert "waiting for b" in result.stderr
    assert rejection not in result.stderr


def test_repair_waits_until_the_leader_has_the_report() -> None:
    class LateReport(Cluster):
        def pause(self, seconds: float) -> None:
            super().pause(seconds)
            self.fields, self.emptied = ({}, []) if self.requests else ({"a": {"role": "leader"} | report}, ["b"])

    cluster, report = LateReport(), {"corrupt_nodes": {"b": "wrong checksum"}}
    cluster.fields = {"a": {"role": "leader", "corrupt_nodes": {}}, "c": report}
    result = cluster.run("add", "b", "--yes")
    assert (result.exit_code, cluster.requests) == (0, ["b"]), result.stderr


DOWN = {"reachable": False, "reason": "the peer has a different cluster secret"}


def test_adding_a_member_that_is_down_fails_before_anything_is_changed() -> None:
    cluster = Cluster()
    cluster.fields["b"] = DOWN
    result = cluster.run("add", "d", "b", "--yes")
    assert (result.exit_code, cluster.requests) == (1, [])
    assert str(DOWN["reason"]) in result.stderr


def test_a_node_that_only_a_follower_rejects_fails_with_that_reason() -> None:
    cluster = Cluster(waits="")
    cluster.fields["c"] = {"peers": {"d": {"refused": "d has foreign data"}}}
    result = cluster.run("add", "d", "--yes")
    assert result.exit_code == 1
    assert "d has foreign data" in result.stderr


@pytest.mark.parametrize("state", [DOWN, {"copy": {"bytes": 1, "of_bytes": 9, "left_ms": None}}])
def test_add_waits_until_a_new_voter_is_usable_and_shows_why(state: dict[str, Any]) -> None:
    cluster = Cluster("abc", "abcd", "abcde")
    cluster.fields["d"] = state

    def pause(seconds: float) -> None:
        cluster.time += seconds
        if cluster.time > NOW + 7:
            cluster.fields = {}

    cluster.pause = pause  # type: ignore[method-assign]
    result = cluster.run("add", "d", "e", "--yes")
    assert (result.exit_code, cluster.time > NOW + 7) == (0, True)
    assert state.get("reason", "1 of 9 bytes") in result.stderr


def test_a_change_shows_that_it_waits_for_a_leader() -> None:
    cluster = Cluster("abcd")
    plan = cluster.plan

    def leaderless(**changes: Any) -> dict[str, Any]:
        if cluster.requests and cluster.time < NOW + 2:
            raise BrokerUnavailable("there is no leader")
        return plan(**changes)

    cluster.plan = leaderless  # type: ignore[method-assign]
    result = cluster.run("remove", "d", "--yes")
    assert result.exit_code == 0
    assert "there is no leader" in result.stderr


@pytest.mark.parametrize("command", ["add", "remove"])
def test_a_repeated_command_succeeds_without_another_request(command: str) -> None:
    cluster = Cluster("abcd" if command == "remove" else "abc")
    assert cluster.run(command, "d", "d", "--yes").exit_code == 0
    assert cluster.run(command, "d").exit_code == 0
    assert cluster.requests == ["d"]


def test_a_removal_can_be_withdrawn_while_the_node_is_down() -> None:
    cluster = Cluster("abcde")
    cluster.fields["b"] = DOWN | {"standing": "leaves"}
    result = cluster.run("add", "b", "--yes")
    assert (result.exit_code, cluster.requests) == (0, ["b"])
    assert "tolerates 1 node failure" in result.stderr


def test_a_replacement_for_a_dead_voter_names_the_next_command() -> None:
    cluster = Cluster()
    cluster.fields["b"] = DOWN
    assert "tq cluster remove b" in cluster.run("add", "d", "--yes").stderr


@pytest.mark.parametrize("responder", ["this cluster", "another cluster", "nothing"])
def test_add_warns_of_a_wrong_client_address(responder: str) -> None:
    cluster = Cluster()
    cluster.fields["d"] = {"address": "d:1"}
    status = cluster.status

    def by_address() -> dict[str, Any]:
        assert cluster.client.connection is not None
        if cluster.client.connection[0] != "d:1" or responder == "this cluster":
            return status()
        if responder == "nothing":
            raise BrokerUnavailable("Connection refused")
        return {"cluster": {"id": "other"}}

    cluster.status = by_address  # type: ignore[method-assign]
    result = cluster.run("add", "d", "--yes")
    assert (result.exit_code, "d:1" in result.stderr) == (0, responder != "this cluster")


LEADER = {"role": "leader", "term": 3, "commit": 900, "applied": 900, "corrupt_nodes": {}}
EMPTY = {"commit": 0, "applied": 0, "lag": 900}


class CopyingCluster(Cluster):
    """A busy cluster in which one node gets the data after seven seconds. The leader never reports its progress."""

    def __init__(self, name: str, *steps: str) -> None:
        super().__init__("abc", *steps)
        self.name = name
        self.fields = {"a": dict(LEADER), "e": {"applied": 900}, name: dict(EMPTY)}

    def pause(self, seconds: float) -> None:
        super().pause(seconds)
        if self.requests:
            commit = self.fields["a"]["commit"] + 10
            self.fields["a"] |= {"commit": commit, "corrupt_nodes": {}}
            if self.time > self.requested_at + 7:
                self.fields[self.name] = {"applied": commit - 5, "lag": 5}


@pytest.mark.parametrize("kind", ["voter", "standby", "empty", "corrupt"])
def test_add_succeeds_only_when_the_node_has_the_data(kind: str) -> None:
    names = {"voter": "de", "standby": "d"}.get(kind, "b")
    cluster = CopyingCluster(names[0], *(["abcd", "abcde"] if kind == "voter" else []))
    cluster.emptied = ["b"] if names == "b" else []
    if kind == "corrupt":
        cluster.fields["a"]["corrupt_nodes"] = {"b": "wrong checksum"}
    assert cluster.run("add", *names, "--yes").exit_code == 0
    assert 7 < cluster.time - cluster.requested_at < 8


def test_progress_reports_why_a_node_rejects_its_snapshot() -> None:
    cluster = CopyingCluster("d")
    cluster.fields["d"]["snapshot_refused"] = "only 20 bytes are free"
    assert "only 20 bytes are free" in cluster.run("add", "d", "--yes").stderr


@pytest.mark.parametrize(("free_bytes", "warns"), [(20, True), (40, False)])
def test_repair_warns_in_advance_if_a_second_copy_does_not_fit(free_bytes: int, warns: bool) -> None:
    cluster = Cluster()
    cluster.emptied = ["b"]
    cluster.fields["b"] = {"reachable": True, "corrupt_nodes": {"b": "wrong checksum"}, "disk_free_bytes": free_bytes}
    client = FakeClient(cluster_status=cluster.status, plan_nodes=cluster.plan, stats={"store": {"used_bytes": 30}})
    result = run(client, "cluster", "add", "b", "--dry-run")
    assert (result.exit_code, "warning" in result.stderr) == (0, warns)


def test_another_voter_without_data_reduces_the_reported_tolerance() -> None:
    cluster = Cluster()
    cluster.fields = {"a": LEADER | {"catch_up_targets": {"c": 900}}, "c": EMPTY}
    assert "cannot tolerate" in cluster.run("add", "a").stderr
