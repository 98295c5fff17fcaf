"""A real cluster whose leader a test can kill."""

import attrs

from tests.integration.cluster.processes import Broker, Sandbox, eventually


@attrs.frozen
class Cluster:
    sandbox: Sandbox
    nodes: list[Broker]

    @property
    def addresses(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def kill_leader(self) -> Broker:
        """Kill the leader with SIGKILL, and return it."""
        leaders: list[Broker] = []

        def condition() -> bool:
            leaders[:] = [node for node in self.nodes if node.alive and node.is_leader()]
            return len(leaders) == 1

        eventually("one node is the leader", condition, next(node for node in self.nodes if node.alive))
        leaders[0].kill()
        return leaders[0]
