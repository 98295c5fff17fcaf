"""Leader discovery in a real cluster."""

from tests.integration.cluster.processes import Broker, eventually


def wait_for_leader(nodes: list[Broker]) -> Broker:
    """Wait until exactly one node is the leader, and return it."""
    leaders: list[Broker] = []

    def condition() -> bool:
        leaders[:] = [node for node in nodes if node.alive and node.is_leader()]
        return len(leaders) == 1

    eventually("one node is the leader", condition, next(node for node in nodes if node.alive))
    return leaders[0]
