"""Gives each request to a mounted web UI a broker connection, and limits how long an outage can hold that request.

The request occupies one of the application's web workers, so it ends when the leader has been silent for
``SILENCE_S``. A fixed deadline was rejected, because a search or a bulk preview in a large queue needs longer. A slow
request instead sends probes, and continues for as long as the leader responds to them.
"""

import ipaddress
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import anyio

from tq.client.async_client import AsyncClient
from tq.client.operations.api_keys import Visitor
from tq.errors import BrokerUnavailable, TqError
from tq.model.enums import NO_PARTS
from tq.protocol.addresses import is_embedded, split_addresses
from tq.protocol.messages import ACTING_USER, FORWARDED_FOR
from tq.system import Clock

SILENCE_S: Final = 1.8
"""This leaves time to render the error page within two seconds, and exceeds ``overview.LEADER_TIMEOUT_S``."""
PROBE_EVERY_S: Final = 0.3
PROBED_ID: Final = "00000000-0000-7000-8000-000000000000"
UNREACHABLE_S: Final = 1.2
"""After this time, the client reports why it cannot connect. It tries the next node of a cluster after one second."""
SLOW_CONNECT_S: Final = 0.9
CALL_TIMEOUT_S: Final = 20.0
OUTAGE_S: Final = 10.0
"""How long after an outage automatic refreshes fail immediately."""
USER_CHARS_MAX: Final = 100


class BriefConnections:
    """Opens one connection for each request. Threads can share it, because its state is only a hint."""

    def __init__(self, brokers: str, options: Mapping[str, Any], clock: Clock) -> None:
        self._is_embedded = is_embedded(brokers)
        self._addresses = split_addresses(brokers)
        self._options = options
        self._clock = clock
        self._outage: tuple[float, str] | None = None  # The monotonic time and the message of the latest failure.

    def raise_recent_outage(self) -> None:
        """Raise BrokerUnavailable if the latest request has just failed, so that open tabs do not each wait."""
        if (outage := self._outage) is not None and self._clock.monotonic_s() - outage[0] < OUTAGE_S:
            raise BrokerUnavailable(outage[1])

    async def run[T](self, work: Callable[[AsyncClient, Visitor], Awaitable[T]], user: str, address: str) -> T:
        """Call ``work`` with a client that acts for ``user``, and with the identity of that client's API key.

        Raises:
            BrokerUnavailable: No broker is reachable, or the leader is silent.
        """
        outcome: T | TqError = BrokerUnavailable(
            f"the broker did not respond within {SILENCE_S} seconds. It may be starting, overloaded or frozen"
        )
        async with self._create_client(user, address) as client, anyio.create_task_group() as tasks:
            tasks.cancel_scope.deadline = anyio.current_time() + SILENCE_S
            tasks.start_soon(_extend_while_leader_responds, client, tasks.cancel_scope)
            try:
                outcome = await work(client, await self._connect(client))
            except TqError as error:  # It is raised below, where no exception group wraps it.
                outcome = error
            tasks.cancel_scope.cancel()
        self._outage = (self._clock.monotonic_s(), outcome.message) if isinstance(outcome, BrokerUnavailable) else None
        if isinstance(outcome, TqError):
            raise outcome
        return outcome

    def _create_client(self, user: str, address: str) -> AsyncClient:
        name = f"tq-web/{os.getpid()}"
        if self._is_embedded:  # Other brokers record the application's address, which they can verify.
            with suppress(ValueError):
                name += f"{FORWARDED_FOR}{ipaddress.ip_address(address.partition('%')[0])}"
        name += ACTING_USER + "".join(filter(str.isprintable, user)).strip()[:USER_CHARS_MAX]
        return AsyncClient(
            self._addresses, **self._options, name=name, timeout=CALL_TIMEOUT_S, unreachable_timeout=UNREACHABLE_S
        )

    async def _connect(self, client: AsyncClient) -> Visitor:
        """Send the first request. If that is slow, later clients start with the next node instead of a frozen one."""
        addresses, started_s = self._addresses, anyio.current_time()
        try:
            return await client.who_am_i()
        finally:
            if anyio.current_time() - started_s > SLOW_CONNECT_S:
                self._addresses = [*addresses[1:], addresses[0]]


async def _extend_while_leader_responds(client: AsyncClient, scope: anyio.CancelScope) -> None:
    while True:
        await anyio.sleep(PROBE_EVERY_S)
        try:
            await client.get(PROBED_ID, parts=NO_PARTS, linearizable=True)
        except TqError as error:  # The expected response is NotFound.
            if error.retryable:
                continue
        scope.deadline = anyio.current_time() + SILENCE_S
