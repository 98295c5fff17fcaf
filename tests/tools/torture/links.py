"""Injects faults into the links between nodes on one machine."""

import random
from collections.abc import Callable
from typing import Protocol

from cluster.tcp_proxy import TcpProxy

SLOW_SECONDS = (0.01, 0.05, 0.2)


class Links(Protocol):
    def inject(self, action: str, name: str, rng: random.Random) -> Callable[[], None]:
        """Apply a fault to a process's links, and return a function that undoes it."""

    def close(self) -> None: ...


class Proxies:
    """Injects faults through TCP proxies. Only the links between nodes are affected."""

    def __init__(self) -> None:
        self.ways = TcpProxy()

    def inject(self, action: str, name: str, rng: random.Random) -> Callable[[], None]:
        ways = self.ways
        match action:
            case "cut":
                ways.isolate(name)
            case "deafen":
                ways.isolate(name, out=False)
            case "mute":
                ways.isolate(name, into=False)
            case "slow":
                delay_s = rng.choice(SLOW_SECONDS)
                for source, target in ways.routes_of(name):
                    ways.slow(source, target, delay_s)
            case "break":
                for source, target in ways.routes_of(name):
                    ways.reset_connections(source, target)
        return lambda: ways.rejoin(name)

    def close(self) -> None:
        self.ways.close()
