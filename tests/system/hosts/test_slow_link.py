"""A new node is far away: the state of the cluster goes there over a slow link that loses packets."""

from __future__ import annotations

import os
import re
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.integration.cluster.processes import LOAD_PAUSE_S, ROOT, eventually
from tests.system.hosts.network import Network, why_not
from tests.system.hosts.test_membership import Machines
from tq import Client, TaskSpec, limits
from tq.errors import TqError
from tq.observability.node_diagnostics import describe_copy_progress

pytestmark = pytest.mark.skipif(why_not() is not None, reason=str(why_not()))

MIB = limits.MIB
STATE_MIB = 60 if "TQ_LONG" in os.environ else 4
BYTES_PER_S = 1_000_000
LOST_OF_100 = 1
KEEP_LITTLE = {"TQ_STORAGE__LOG_KEEP_BYTES": str(MIB)}
FROM_ONE_TO_TWO = """
tq config init cluster --from /etc/tq/broker.toml --host broker1 --host broker2 --host broker3
cp -r cluster/broker1/. /etc/tq
systemctl restart tq-broker
scp -r cluster/broker2 broker2:/etc/tq
ssh broker2 'systemctl enable --now tq-broker'
tq cluster add broker2
"""


@pytest.mark.timeout(600)
def test_the_copy_arrives_though_the_log_grows_and_the_link_is_cut(tmp_path: Path) -> None:
    """It goes on where it stopped, and the status says how far it is."""
    stop = threading.Event()
    with Network(tmp_path) as network:
        machines = Machines(network, tmp_path, 2, KEEP_LITTLE)
        (first, second), desk = machines.hosts.values(), network.host("client")
        try:
            network.slow(second, BYTES_PER_S, LOST_OF_100)
        except AssertionError as error:
            pytest.skip(f"this kernel has no slow links: {error}")
        first.run("install", "-D", str(ROOT / "deploy" / "config" / "one.toml"), "/etc/tq/broker.toml")
        machines.type("systemctl enable --now tq-broker")

        def fill() -> None:
            with Client("127.0.0.1:7379") as client:
                for _ in range(STATE_MIB):
                    client.submit_many([TaskSpec("echo", os.urandom(MIB))])

        def load() -> None:
            """A quarter of what the link carries."""
            with machines.client("broker1") as client:
                while not stop.wait(LOAD_PAUSE_S):
                    try:
                        client.submit("echo", os.urandom(BYTES_PER_S // 200))
                    except TqError:
                        continue

        def state(id: str = "broker2") -> dict[str, Any]:
            """As the first node knows it."""
            with machines.client("broker1") as client:
                return next(node for node in client.cluster_status()["nodes"] if node["id"] == id)

        def arrived() -> int:
            node = desk.call(state)
            if node["copy"]:
                shown.append(describe_copy_progress(node))
                seen.append(node["copy"]["bytes"])
            return seen[-1]

        def has_all() -> bool:
            arrived()
            return (desk.call(state)["applied"] or 0) >= index

        shown, seen = [], [0]
        first.call(fill)
        for line in FROM_ONE_TO_TWO.strip().splitlines():
            machines.type(line)
        loading = threading.Thread(target=desk.call, args=(load,))
        loading.start()
        try:
            eventually("a part is there", lambda: arrived() > STATE_MIB * MIB // 3, first.processes[0], 120)
            network.cut(second)
            for here, there in ((first, second), (second, first)):
                here.run("ss", "--kill", "--tcp", "dst", there.address)
            eventually("it is missed", lambda: not desk.call(state)["reachable"], first.processes[0])
            index = desk.call(state, "n1")["applied"]
            network.heal(second)
            eventually("it has all", has_all, first.processes[0], 120)
        finally:
            stop.set()
            loading.join()
        log = first.processes[0].log.read_text()
    assert log.count("snapshot ready to send") == 1, log
    assert sorted(seen) == seen, "it began again"
    assert re.fullmatch(r"has [\d.]+ of [\d.]+ MiB.*", shown[-1])
