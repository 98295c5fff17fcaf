"""tq cluster add and remove, at a cluster that is played: it goes on while the command looks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from typer.testing import Result

from tests.unit.cli.fake import NOW, FakeClient, run
from tq.errors import Backpressure, BrokerUnavailable, InvalidRequest


class Cluster:
    """Attributes:
    steps: who votes after each step to come; the next is taken with each look once it was asked for.
    busy: so often the change before is not decided yet.
    emptied: members that came with an empty data directory.
    """

    def __init__(self, voters: str = "abc", *steps: str, waits: str = "de") -> None:
        self.time = NOW
        self.voters = list(voters)
        self.members = list(voters)
        self.steps = [list(names) for names in steps]
        self.waits = waits
        self.asked: list[str] = []
        self.asked_at = NOW
        self.busy = 0
        self.emptied: list[str] = []
        self.fields: dict[str, dict[str, Any]] = {}  # These override the status of a node.
        self.client = FakeClient()

    def run(self, *args: str, **options: Any) -> Result:
        self.client = client = FakeClient(
            cluster_status=self.status, plan_nodes=self.plan, add_node=self.change(self.members.append),
            remove_node=self.change(self.members.remove),
        )  # fmt: skip
        return run(client, "cluster", *args, pause=self.pause, now=lambda: self.time, **options)

    def pause(self, seconds: float) -> None:
        self.time += seconds

    def status(self) -> dict[str, Any]:
        if self.time >= self.asked_at + 1:  # they have started anew
            self.emptied = [name for name in self.emptied if name not in self.asked]
        nodes = [{"id": name, "reachable": name not in self.emptied, "snapshot": None} for name in self.members]
        nodes = [node | self.fields.get(str(node["id"]), {}) for node in nodes]
        nodes[0]["newcomers"] = [{"id": name, "reachable": True} for name in self.waits if name not in self.members]
        return {"cluster": {"leader": self.voters[0]}, "may_lose": 1, "nodes": nodes}

    def plan(self, add: list[str] | None = None, remove: list[str] | None = None) -> dict[str, Any]:
        if unknown := set(add or ()) - {*self.waits, *self.members}:
            raise InvalidRequest(f"no node has heard of {min(unknown)}")
        if self.asked and self.steps:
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
            self.asked.append(name)
            self.asked_at = self.time

        return ask


def test_who_is_added_is_shown_asked_for_and_followed_until_it_votes() -> None:
    cluster = Cluster("abc", "abcd", "abcde")
    cluster.busy = 3
    result = cluster.run("add", "d", "e", interactive=True, text="y\n")
    assert result.stderr.splitlines() == [
        "  stage     voters  failures tolerated",
        "  now            3                   1",
        "  during         4                   1",
        "  after          5                   2",
        "Add d and e? [y/N]:d and e are voters. The cluster tolerates 2 node failures",
    ]
    assert cluster.asked == ["d", "e"]


def test_a_single_one_stays_a_spare() -> None:
    result = Cluster().run("add", "d", "--yes")
    assert result.stderr.splitlines()[1:] == [
        "  now            3                   1",
        "  after          3                   1",
        "d is a non-voting follower, on standby to replace a removed voter",
    ]


def test_who_goes_is_waited_for() -> None:
    cluster = Cluster("abcd", "acd")
    cluster.busy = 1
    result = cluster.run("remove", "b", "--yes")
    assert (
        result.stderr.splitlines()[-1]
        == "b is no longer a member. Stop its broker. The cluster tolerates 1 node failure"
    )


def test_a_dead_one_goes_before_its_successor_votes() -> None:
    result = Cluster("abc", "ac", "acd").run("remove", "b", "--yes")
    assert "cannot tolerate a node failure until d can vote" in result.stderr
    assert "tq cluster wait-ready" in result.stderr


def test_one_that_is_down_may_not_fail_again() -> None:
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


def test_who_is_down_meanwhile_is_named() -> None:
    """The spare, say, that would vote instead."""
    cluster = Cluster("abcd")
    cluster.emptied = ["d"]
    plan, end = cluster.plan, NOW + 7

    def still(**changes: Any) -> dict[str, Any]:
        found = plan(**changes)
        return found if cluster.time > end else {**found, "members": list("abcd")}

    cluster.plan = still  # type: ignore[method-assign]
    result = cluster.run("remove", "b", "--yes")
    assert [line.partition(":")[0] for line in result.stderr.splitlines()[-3:-1]] == ["d cannot be reached"] * 2


@pytest.mark.parametrize("typed", [("add", "e"), ("remove", "a")])
def test_nothing_is_done_with_dry_run_or_a_no(typed: tuple[str, ...]) -> None:
    cluster = Cluster("abcd", "bcd")
    assert "after          3" in cluster.run(*typed, "--dry-run").stdout
    assert cluster.run(*typed, interactive=True, text="n\n").exit_code == 1
    assert cluster.run(*typed).exit_code == 2
    assert cluster.asked == []


def test_a_name_that_nobody_heard_of_is_refused_after_a_moment() -> None:
    cluster = Cluster()
    result = cluster.run("add", "x", "--yes")
    assert "no node has heard of x" in result.stderr
    assert 4 < cluster.time - NOW < 8


@pytest.mark.parametrize(("tried_after", "ends_after"), [(9, 9), (1_000, 15)])
def test_where_packets_are_dropped_it_waits_for_what_is_wrong(tried_after: int, ends_after: int) -> None:
    cluster = Cluster()
    status = cluster.status

    def dropped() -> dict[str, Any]:
        found = status()
        reason = "not tried yet (from b)" if cluster.time < NOW + tried_after else "no connection within 5000 ms"
        found["nodes"][0]["newcomers"] = [{"id": "d", "reachable": False, "reason": reason}]
        return found

    cluster.status = dropped  # type: ignore[method-assign]
    cluster.run("add", "d", "--dry-run")
    assert ends_after <= cluster.time - NOW < ends_after + 1


def test_ctrl_c_ends_the_command_alone() -> None:
    cluster = Cluster("abc", "abcd", "abcde")

    def pause(_seconds: float) -> None:
        raise KeyboardInterrupt

    cluster.pause = pause  # type: ignore[method-assign]
    result = cluster.run("add", "d", "e", "--yes")
    assert (result.exit_code, cluster.asked) == (130, ["d", "e"])
    assert "tq cluster-status" in result.stderr


def test_a_member_with_an_empty_directory_gives_the_old_one_up_if_asked() -> None:
    cluster = Cluster("abc")
    cluster.emptied = ["b"]
    question = "Permanently discard its old data directory?"
    assert "directory of b would be permanently discarded" in cluster.run("add", "b", "--dry-run").stdout
    refused = cluster.run("add", "b", interactive=True, text="n\n")
    assert question in refused.output
    assert cluster.asked == []
    result = cluster.run("add", "b", interactive=True, text="y\n")
    assert cluster.asked == ["b"]
    assert cluster.emptied == [], "it has waited until that runs"
    assert "Add b?" not in result.output
    assert "b is a voter. The cluster tolerates 1 node failure" in result.stderr


DOWN = {"reachable": False, "reason": "the peer has a different cluster secret"}


def test_adding_a_member_that_is_down_fails_before_anything_is_changed() -> None:
    cluster = Cluster()
    cluster.fields["b"] = DOWN
    result = cluster.run("add", "d", "b", "--yes")
    assert (result.exit_code, cluster.asked) == (1, [])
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
        if cluster.asked and cluster.time < NOW + 2:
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
    assert cluster.asked == ["d"]


def test_a_removal_can_be_withdrawn_while_the_node_is_down() -> None:
    cluster = Cluster("abcde")
    cluster.fields["b"] = DOWN | {"standing": "leaves"}
    result = cluster.run("add", "b", "--yes")
    assert (result.exit_code, cluster.asked) == (0, ["b"])
    assert "tolerates 1 node failure" in result.stderr


def test_a_replacement_for_a_dead_voter_names_the_next_command() -> None:
    cluster = Cluster()
    cluster.fields["b"] = DOWN
    assert "tq cluster remove b" in cluster.run("add", "d", "--yes").stderr


@pytest.mark.parametrize("found", ["this cluster", "another cluster", "nothing"])
def test_add_warns_of_a_wrong_client_address(found: str) -> None:
    cluster = Cluster()
    cluster.fields["d"] = {"address": "d:1"}
    status = cluster.status

    def by_address() -> dict[str, Any]:
        assert cluster.client.connection is not None
        if cluster.client.connection[0] != "d:1" or found == "this cluster":
            return status()
        if found == "nothing":
            raise BrokerUnavailable("Connection refused")
        return {"cluster": {"id": "other"}}

    cluster.status = by_address  # type: ignore[method-assign]
    result = cluster.run("add", "d", "--yes")
    assert (result.exit_code, "d:1" in result.stderr) == (0, found != "this cluster")
