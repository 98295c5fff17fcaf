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

from tq.net.connect import AddressInfo
from tq.protocol.addresses import Address

REFRESH_WAIT_S: Final = 0.1  # for a newer answer, where there is an older one


@attrs.define(eq=False)
class Lookup:
    done: threading.Event = attrs.field(factory=threading.Event)
    addresses: list[AddressInfo] = attrs.field(factory=list)
    error: OSError | None = None


class CachingResolver:
    def __init__(self, look_up: Callable[..., Any] = socket.getaddrinfo) -> None:
        self._getaddrinfo = look_up
        self._lock = threading.Lock()  # of the next two
        self._cache: dict[Address, list[AddressInfo]] = {}
        self._in_progress: dict[Address, Lookup] = {}

    def resolve(self, address: Address, wait_s: float) -> list[AddressInfo]:
        """Where it leads to, at least one place. Raises OSError."""
        if numeric := resolve_numeric(address):
            return numeric
        with self._lock:
            last = self._cache.get(address)
            look_up = self._in_progress.get(address)
            if look_up is None:  # one at a time for each name
                look_up = Lookup()
                try:
                    threading.Thread(
                        target=self._run_lookup, args=(address, look_up), name="tq-names", daemon=True
                    ).start()
                except RuntimeError as error:  # the system gives us no more threads
                    if last is not None:
                        return last
                    raise OSError(str(error)) from error
                self._in_progress[address] = look_up
        is_done = look_up.done.wait(wait_s if last is None else min(wait_s, REFRESH_WAIT_S))
        if is_done and look_up.addresses:
            return look_up.addresses
        if last is not None:
            return last
        raise look_up.error or TimeoutError(f"the DNS lookup of {address[0]} timed out after {wait_s:.3g} s")

    def _run_lookup(self, address: Address, look_up: Lookup) -> None:
        try:
            look_up.addresses = self._getaddrinfo(*address, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # the second: no name at all
            look_up.error = error if isinstance(error, OSError) else OSError(f"{address[0]!r} is not a valid host name")
        with self._lock:
            if look_up.addresses:
                self._cache[address] = look_up.addresses
            del self._in_progress[address]
        look_up.done.set()


def resolve_numeric(address: Address) -> list[AddressInfo]:
    """Of an address without a name; of others none."""
    try:
        return socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except (OSError, UnicodeError):
        return []
