"""Starts a node from a disk image, finishes all tasks, and checks that nothing acknowledged was lost."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.simulation.cluster.one_node import Life, judge
from tests.system.powerloss.recorded import RealWorld


def restart(root: Path, diary: Iterable[str], seed: int) -> None:
    """Check a disk against ``diary``, the lines written before the power loss.

    Raises ``AssertionError`` if a guarantee is violated, or ``DataDamaged`` if the node cannot start.
    """
    world = RealWorld(str(root), seed, None)
    try:
        world.remember(diary)
        Life(world).drain()
        judge(world)
    finally:
        world.close()
