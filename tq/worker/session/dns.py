"""Where hosts are, by name. A name server that is away or slow must cost the worker
neither its leases nor its connection.

The system's look-up cannot be given a time, so it runs on a thread that nobody has to wait for. What was found last is
kept, and taken when nothing newer comes soon.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Any, Final

import attrs

from tq.net.connect import Place
from tq.protocol.addresses import Address

SOON_S: Final = 0.1  # for a newer answer, where there is an older one


@attrs.define(eq=False)
class LookUp:
    done: threading.Event = attrs.field(factory=threading.Event)
    found: list[Place] = attrs.field(factory=list)
    error: OSError | None = None


class Names:
    def __init__(self, look_up: Callable[..., Any] = socket.getaddrinfo) -> None:
        self._look_up = look_up
        self._lock = threading.Lock()  # of the next two
        self._last: dict[Address, list[Place]] = {}
        self._under_way: dict[Address, LookUp] = {}

    def find(self, address: Address, wait_s: float) -> list[Place]:
        """Where it leads to, at least one place. Raises OSError."""
        if numeric := numeric_places(address):
            return numeric
        with self._lock:
            last = self._last.get(address)
            look_up = self._under_way.get(address)
            if look_up is None:  # one at a time for each name
                look_up = LookUp()
                try:
                    threading.Thread(target=self._run, args=(address, look_up), name="tq-names", daemon=True).start()
                except RuntimeError as error:  # the system gives us no more threads
                    if last is not None:
                        return last
                    raise OSError(str(error)) from error
                self._under_way[address] = look_up
        is_done = look_up.done.wait(wait_s if last is None else min(wait_s, SOON_S))
        if is_done and look_up.found:
            return look_up.found
        if last is not None:
            return last
        raise look_up.error or TimeoutError(f"the DNS lookup of {address[0]} timed out after {wait_s:.3g} s")

    def _run(self, address: Address, look_up: LookUp) -> None:
        try:
            look_up.found = self._look_up(*address, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # the second: no name at all
            look_up.error = error if isinstance(error, OSError) else OSError(f"{address[0]!r} is not a valid host name")
        with self._lock:
            if look_up.found:
                self._last[address] = look_up.found
            del self._under_way[address]
        look_up.done.set()


def numeric_places(address: Address) -> list[Place]:
    """Of an address without a name; of others none."""
    try:
        return socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except (OSError, UnicodeError):
        return []
