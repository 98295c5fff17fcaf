"""Starts a node from a disk image, finishes all tasks, and checks that nothing acknowledged was lost."""

from collections.abc import Iterable
from pathlib import Path

from tests.simulation.cluster.one_node import BrokerProcess, verify_history
from tests.system.powerloss.recorded import RealHost


def restart(root: Path, ack_log: Iterable[str], seed: int) -> None:
    """Check a disk against ``ack_log``, the lines written before the power loss.

    Raises ``AssertionError`` if a guarantee is violated, or ``DataDamaged`` if the node cannot start.
    """
    host = RealHost(str(root), seed, None)
    try:
        host.load_acknowledgements(ack_log)
        BrokerProcess(host).drain()
        verify_history(host)
    finally:
        host.close()
