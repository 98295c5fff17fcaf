"""What goes wrong on the way between nodes that share a machine."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Protocol

from cluster.tcp_proxy import TcpProxy

SLOW_SECONDS = (0.01, 0.05, 0.2)


class Links(Protocol):
    def spoil(self, action: str, name: str, draw: random.Random) -> Callable[[], None]:
        """Do one of the chaos actions to the links of a process; returns how to undo it."""

    def close(self) -> None: ...


class Proxies:
    """Links between nodes alone, through the proxies of ``ways``."""

    def __init__(self) -> None:
        self.ways = TcpProxy()

    def spoil(self, action: str, name: str, draw: random.Random) -> Callable[[], None]:
        ways = self.ways
        match action:
            case "cut":
                ways.isolate(name)
            case "deafen":
                ways.isolate(name, out=False)
            case "mute":
                ways.isolate(name, into=False)
            case "slow":
                delay_s = draw.choice(SLOW_SECONDS)
                for source, target in ways.routes_of(name):
                    ways.slow(source, target, delay_s)
            case "break":
                for source, target in ways.routes_of(name):
                    ways.reset_connections(source, target)
        return lambda: ways.rejoin(name)

    def close(self) -> None:
        self.ways.close()
