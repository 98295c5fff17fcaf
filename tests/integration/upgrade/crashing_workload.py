"""Populates a three-node cluster while killing one node after another, so that their logs end at different entries.

Run it as ``python crashing_workload.py NODES KIND ID`` with the client of 0.14.0, which works with the brokers of all
releases. ``NODES`` is a JSON object with each node's address and process ID. ``KIND`` is ``workflows`` if the brokers
have them. The submission of the task ``ID`` reaches only the leader's log. The output has the nodes' names, from the
shortest log to the longest, and the IDs of the other tasks.
"""

import json
import os
import signal
import sys
from contextlib import suppress

import basic_workload
import workflow_workload

from tq import Client
from tq.errors import TqError


def main(encoded_nodes: str, kind: str, uncommitted_id: str) -> None:
    nodes = json.loads(encoded_nodes)

    def find_leader() -> str:
        return client.cluster_status()["cluster"]["leader"]

    def kill(name: str) -> str:
        _address, pid = nodes.pop(name)
        os.kill(pid, signal.SIGKILL)
        return name

    with Client([address for address, _pid in nodes.values()], timeout=60) as client:
        early = basic_workload.populate(client, "early")
        behind = kill(min(nodes.keys() - {find_leader()}))
        late = basic_workload.populate(client, "late")
        flows = workflow_workload.populate(client, "flows") if kind == "workflows" else None
        leader = find_leader()
    with Client(nodes[leader][0], timeout=1) as client:
        client.queues()  # Connect first, because the leader steps down soon after it has lost its quorum.
        middle = kill(min(nodes.keys() - {leader}))
        with suppress(TqError):
            client.submit("work", id=uncommitted_id)
    print(json.dumps([[behind, middle, kill(leader)], [early, late], flows]))


if __name__ == "__main__":
    main(*sys.argv[1:])
