"""Tests for ``tq cluster roll``, with a fake cluster whose clock advances when the command sleeps."""

import re
import shlex
from collections.abc import Callable
from typing import Any

import pytest
from typer.testing import Result

from tests.unit.cli.fake import NOW, FakeClient, run
from tq.cli.base import CliEnv
from tq.errors import BrokerUnavailable, InvalidRequest

COMMAND = "ssh {host} upgrade {id}"
DOWNTIME_S = 2.0
LEADER_DISCOVERY_S = 0.3
"""How long a restarted node takes to find the leader."""
LONG_AGO = NOW - 86_400
ALL = ["n1", "n2", "n3"]


class Cluster:
    """A fake cluster of nodes n1, n2, … on hosts h1, h2, …, led by n1.

    Attributes:
        upgrade: The effect of the shell command. By default, the node is down briefly and returns with ``build``.
        asked: The shell commands and leadership transfers, in order.
    """

    def __init__(self, count: int = 3, **build: str) -> None:
        self.time = NOW
        self.build = build or {"version": "0.3.0"}
        self.leader: str | None = "n1"
        self.nodes: dict[str, dict[str, Any]] = {
            f"n{number}": {"version": "0.2.0", "started": LONG_AGO, "address": f"h{number}:7379"}
            for number in range(1, count + 1)
        }
        self.spare = ""
        self.asked: list[str] = []
        self.upgrade: Callable[[str], int] = self.restart

    def restart(self, id: str) -> int:
        self.nodes[id] |= {**self.build, "started": self.time + DOWNTIME_S}
        return 0

    def run(self, *args: str, command: str = COMMAND, **options: Any) -> Result:
        client = FakeClient(cluster_status=self.status, transfer_leadership=self.transfer)
        return run(
            client,
            "cluster",
            "roll",
            command,
            *args,
            pause=self.pause,
            now=lambda: self.time,
            shell=self.shell,
            **options,
        )

    def pause(self, seconds: float) -> None:
        self.time += seconds

    def shell(self, command: str) -> int:
        self.asked.append(command)
        return self.upgrade(shlex.split(command)[-1])

    def transfer(self) -> str:
        self.leader = next(id for id in reversed(self.nodes) if self.is_up(id) and id not in (self.leader, self.spare))
        self.asked.append(f"{self.leader} leads")
        return self.leader

    def is_up(self, id: str) -> bool:
        return bool(self.nodes[id]["started"] <= self.time)

    def follows(self, id: str) -> bool:
        return bool(self.nodes[id]["started"] + LEADER_DISCOVERY_S <= self.time)

    def is_level(self, id: str) -> bool:
        return bool(self.nodes[id].get("level_at", 0) <= self.time)

    def status(self) -> dict[str, Any]:
        voters = [id for id in self.nodes if id != self.spare]
        rows = [
            {
                "id": id,
                "reachable": True,
                "address": node["address"],
                "role": "follower",
                "leader": self.leader if self.follows(id) else None,
                "term": 3,
                "commit": 900,
                "applied": 900,
                "lag": 0 if self.is_level(id) else 500,
                "version": node["version"],
                "revision": node.get("revision"),
                "uptime_ms": round((self.time - node["started"]) * 1000),
            }
            if self.is_up(id)
            else {"id": id, "reachable": False, "address": node["address"], "reason": "Connection refused"}
            for id, node in self.nodes.items()
        ]
        cluster = {"id": "c1", "name": "tq", "leader": self.leader, "term": 3, "answered_by": "n1"}
        rows = [{**row, "joining": True, "standing": "spare"} if row["id"] == self.spare else row for row in rows]
        may_lose = max(0, sum(map(self.follows, voters)) - len(voters) // 2 - 1)
        return {"cluster": cluster, "may_lose": may_lose, "nodes": rows}


def test_nodes_restart_one_at_a_time_with_the_leader_last() -> None:
    cluster = Cluster()
    result = cluster.run("--yes")
    assert result.exit_code == 0
    assert cluster.asked == ["ssh h2 upgrade n2", "ssh h3 upgrade n3", "n3 leads", "ssh h1 upgrade n1"]
    assert result.stderr.splitlines() == [
        f"{id} restarted with version 0.3.0 (was 0.2.0) and was up to date after 2.4s" for id in ("n2", "n3", "n1")
    ]


@pytest.mark.parametrize(("count", "turns"), [(4, ["n2", "n3", "n4", "leads", "n1"]), (2, ["n2", "n1"])])
def test_standby_is_restarted_and_blocks_nothing(count: int, turns: list[str]) -> None:
    cluster = Cluster(count)
    cluster.spare = f"n{count}"
    assert cluster.run("--yes").exit_code == 0
    assert [requests.split()[-1] for requests in cluster.asked] == turns


def test_no_node_restarts_while_another_lags() -> None:
    cluster = Cluster()
    cluster.nodes["n3"]["level_at"] = NOW + 5

    def upgrade(id: str) -> int:
        assert all(cluster.follows(other) and cluster.is_level(other) for other in cluster.nodes)
        return cluster.restart(id)

    cluster.upgrade = upgrade
    assert cluster.run("--yes").exit_code == 0


def test_roll_waits_for_a_voter_that_adds_no_fault_tolerance_yet() -> None:
    class CatchingUp(Cluster):
        def status(self) -> dict[str, Any]:
            status = super().status()
            if self.is_level("n3"):
                return status
            assert not self.asked
            status["nodes"][0] |= {"role": "leader", "catch_up_targets": {"n3": 900}}
            status["nodes"][2]["applied"] = 400
            return status | {"may_lose": 0}

    cluster = CatchingUp()
    cluster.nodes["n3"]["level_at"] = NOW + 30
    assert cluster.run("--yes").exit_code == 0


def test_roll_waits_until_all_nodes_follow_the_leader() -> None:
    cluster = Cluster()
    cluster.nodes["n2"]["started"] = NOW
    assert cluster.run("--yes").exit_code == 0


def test_dry_run_shows_the_order_and_the_commands() -> None:
    cluster = Cluster()
    result = cluster.run("--dry-run")
    assert result.stdout.splitlines() == ["n2: ssh h2 upgrade n2", "n3: ssh h3 upgrade n3", "n1: ssh h1 upgrade n1"]
    assert (result.exit_code, cluster.asked) == (0, [])


def test_roll_asks_for_confirmation() -> None:
    cluster = Cluster()
    result = cluster.run(interactive=True, text="n\n")
    assert (
        "n3: ssh h3 upgrade n3\nn1: ssh h1 upgrade n1\nRun these commands, one node at a time? [y/N]" in result.stderr
    )
    assert (result.exit_code, cluster.asked) == (1, [])
    assert cluster.run().exit_code == 2
    assert cluster.asked == []
    assert cluster.run(interactive=True, text="y\n").exit_code == 0
    assert len(cluster.asked) == 4


# ---- failures ----------------------------------------------------------------------------------------


def test_roll_aborts_if_a_node_stays_down_and_shows_how_to_resume() -> None:
    cluster = Cluster()
    cluster.upgrade = lambda id: cluster.restart(id) if id == "n2" else cluster.nodes[id].update(started=9e9) or 0
    result = cluster.run("--yes")
    assert (result.exit_code, cluster.asked) == (1, ["ssh h2 upgrade n2", "ssh h3 upgrade n3"])
    assert 600 < cluster.time - NOW < 610
    assert result.stderr.splitlines()[1:] == [
        "n3 cannot be reached: Connection refused",  # Progress message after ten seconds.
        "tq: the nodes were not up to date within 10m: n3 cannot be reached: Connection refused",
        "Degraded. Cluster tq (c1) cannot tolerate a node failure. Leader: n1 (term 3).",
        "n3: cannot be reached: Connection refused",
        "Restarted: n2. Remaining: n3 and n1. When n3 is healthy, resume with: tq cluster roll 'ssh {host} upgrade "
        "{id}' n3 n1",
    ]

    refused = cluster.run("--yes")
    assert refused.exit_code == 1
    assert refused.stderr.splitlines() == [
        "tq: cannot start a rolling restart: the cluster would have no quorum while a node restarts. Nothing was "
        "changed",
        "Degraded. Cluster tq (c1) cannot tolerate a node failure. Leader: n1 (term 3).",
        "n3: cannot be reached: Connection refused",
        "Start n3, or restart the unreachable nodes first with: tq cluster roll 'ssh {host} upgrade {id}' n3 n1",
    ]
    assert len(cluster.asked) == 2

    cluster.upgrade = cluster.restart
    assert cluster.run("n1", "n3", "--yes").exit_code == 0
    assert cluster.asked[2:] == ["ssh h3 upgrade n3", "n3 leads", "ssh h1 upgrade n1"]


@pytest.mark.parametrize("build", [{"version": "0.3.0"}, {"revision": "abc"}])
def test_repeated_roll_skips_upgraded_nodes(build: dict[str, str]) -> None:
    cluster = Cluster(**build)
    cluster.nodes["n2"] |= {"started": NOW - 60, **build}
    result = cluster.run("--yes")
    assert cluster.asked == ["ssh h3 upgrade n3", "n3 leads", "ssh h1 upgrade n1"]
    assert re.match(r"n2 already runs 0\.(3\.0|2\.0 \(abc\))", result.stderr)


def test_upgraded_node_restarts_again_for_a_newer_version() -> None:
    cluster = Cluster(version="0.4.0")
    cluster.nodes["n2"] |= {"version": "0.3.0", "started": NOW - 60}
    assert cluster.run("--yes").exit_code == 0
    assert {node["version"] for node in cluster.nodes.values()} == {"0.4.0"}
    assert len(cluster.asked) == 4


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_all_nodes_restart_if_progress_is_ambiguous(version: str) -> None:
    """Either all nodes have the same version, or an old node was restarted after an upgraded one."""
    cluster = Cluster()
    cluster.nodes["n2"] |= {"version": version, "started": NOW - 60}
    cluster.nodes["n3"]["started"] = NOW - 30
    assert len(cluster.run("--dry-run").stdout.splitlines()) == 3
    assert cluster.run("--yes").exit_code == 0
    assert len(cluster.asked) == 4


def test_failing_command_aborts_the_roll() -> None:
    cluster = Cluster()
    cluster.upgrade = lambda _id: 255
    result = cluster.run("--yes")
    assert (result.exit_code, len(cluster.asked)) == (1, 1)
    assert "the command for n2 failed with exit code 255" in result.stderr
    assert "Remaining: n2, n3 and n1" in result.stderr


def test_command_that_restarts_nothing_times_out() -> None:
    cluster = Cluster()
    cluster.upgrade = lambda _id: 0
    result = cluster.run("--yes", "--within", "5s")
    assert (result.exit_code, len(cluster.asked)) == (1, 1)
    assert "not up to date within 5s: n2 has not restarted" in result.stderr


def test_restart_may_begin_after_the_command_exits() -> None:
    cluster = Cluster(version="0.2.0")
    late: list[str] = []
    cluster.upgrade = lambda id: late.append(id) or 0  # type: ignore[func-returns-value]

    def pause(seconds: float) -> None:
        cluster.time += seconds
        if late and cluster.time > NOW + 1:
            cluster.restart(late.pop())

    cluster.pause = pause  # type: ignore[method-assign]
    result = cluster.run("n2", "--yes")
    assert result.stderr.startswith("n2 restarted with version 0.2.0 (unchanged) and was up to date after 3")


def test_ctrl_c_reports_the_remaining_nodes() -> None:
    cluster = Cluster()

    def interrupted(id: str) -> int:
        if id == "n3":
            raise KeyboardInterrupt
        return cluster.restart(id)

    cluster.upgrade = interrupted
    result = cluster.run("--yes")
    assert (result.exit_code, len(cluster.asked)) == (130, 2)
    assert "may still be running on n3\nHealthy. " in result.stderr
    assert "Restarted: n2. Remaining: n3 and n1" in result.stderr


def test_failed_leadership_transfer_aborts_the_roll() -> None:
    cluster = Cluster()
    cluster.transfer = lambda: (_ for _ in ()).throw(BrokerUnavailable("n3 did not take over"))  # type: ignore[method-assign]
    result = cluster.run("n1", "--yes")
    assert (result.exit_code, cluster.asked) == (1, [])
    assert "tq: n3 did not take over\n" in result.stderr


# ---- quorum ------------------------------------------------------------------------------------------


def test_roll_does_not_start_without_a_quorum() -> None:
    cluster = Cluster()
    cluster.leader = None
    cluster.nodes["n1"]["started"] = cluster.nodes["n2"]["started"] = 9e9
    for args in (["--yes"], ["--dry-run"]):
        result = cluster.run(*args)
        assert (result.exit_code, cluster.asked) == (1, [])
        assert "Nothing was changed\nUnavailable. Cluster tq (c1) has no quorum" in result.stderr


def test_five_nodes_can_roll_with_one_down() -> None:
    cluster = Cluster(5)
    cluster.nodes["n4"]["started"] = 9e9
    result = cluster.run("--yes")
    assert result.exit_code == 0
    assert result.stderr.startswith("skipping n4")
    assert [requests for requests in cluster.asked if "ssh" in requests] == [
        f"ssh h{n} upgrade n{n}" for n in (2, 3, 5, 1)
    ]


def test_single_node_roll_warns_about_downtime() -> None:
    cluster = Cluster(1)
    result = cluster.run("--yes", command="upgrade n1")
    assert result.stderr.splitlines() == [
        "n1 is the only node, so clients and workers will wait while it restarts",
        "n1 restarted with version 0.3.0 (was 0.2.0) and was up to date after 2.4s",
    ]
    assert cluster.asked == ["upgrade n1"]


# ---- the command -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("address", "command", "typed"),
    [
        ("h2:7379", "{address} {id} {other} ${HOME} {{.Id}}", "h2:7379 n2 {other} ${HOME} {{.Id}}"),
        ("[fd00::2]:7379", "ssh {host} {address}", "ssh fd00::2 '[fd00::2]:7379'"),
    ],
)
def test_only_known_placeholders_are_replaced(address: str, command: str, typed: str) -> None:
    cluster = Cluster()
    cluster.nodes["n2"]["address"] = address
    assert cluster.run("n2", "--dry-run", command=command).stdout == f"n2: {typed}\n"


@pytest.mark.parametrize(
    ("id", "address", "command"),
    [
        ("n2", "0.0.0.0:7379", "ssh {host}"),
        ("n2;reboot", "h2:7379", "ssh {host} upgrade {id}"),
        ("n 2", "h2:7379", "upgrade '{id}'"),
        ("-oProxyCommand=x", "h2:7379", "ssh {id}"),
    ],
)
def test_values_unsafe_in_a_shell_are_rejected(id: str, address: str, command: str) -> None:
    """Quoting is not enough, because ssh passes its arguments to a second shell."""
    cluster = Cluster()
    cluster.nodes = {
        id: cluster.nodes["n2"] | {"address": address},
        "n1": cluster.nodes["n1"],
        "n3": cluster.nodes["n3"],
    }
    result = cluster.run("--yes", command=command)
    assert (result.exit_code, cluster.asked) == (1, [])
    assert f"of {id}: it is a wildcard address or is not safe" in result.stderr


@pytest.mark.parametrize(
    ("command", "nodes", "expected"),
    [
        ("systemctl restart tq", [], "placeholders {host}, {id} or {address}"),
        ("ssh", ["{host}", "upgrade"], "no node {host}. Its nodes are n1, n2 and n3"),
    ],
)
def test_invalid_usage_restarts_nothing(command: str, nodes: list[str], expected: str) -> None:
    cluster = Cluster()
    result = cluster.run(*nodes, "--yes", command=command)
    assert (result.exit_code, cluster.asked) == (2, [])
    assert expected in result.stderr


def test_command_output_goes_to_stderr(capfd: pytest.CaptureFixture[str]) -> None:
    assert CliEnv().run_shell("echo done; exit 3") == 3
    assert capfd.readouterr() == ("", "done\n")


def test_broker_errors_are_reported() -> None:
    result = run(FakeClient(cluster_status=InvalidRequest("no")), "cluster", "roll", COMMAND)
    assert (result.exit_code, result.stderr) == (1, "tq: no\n")
