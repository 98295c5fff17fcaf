"""Runs the broker's periodic work on the event loop."""

import trio

from tq.broker.broker import Broker
from tq.broker.core import periodic


async def tick_loop(broker: Broker) -> None:
    """Run the broker's periodic work (``broker.tick``) every ``TICK_MS``, and less often while the broker is idle.

    If work arrives during a long idle wait, the broker ends that wait by calling ``request_tick``. The next tick then
    follows ``TICK_MS`` later.
    """
    while True:
        wait_ms = broker.tick_delay_ms()
        if wait_ms > periodic.TICK_MS:
            tick_requested = trio.Event()
            broker.request_tick = tick_requested.set
            with trio.move_on_after(wait_ms / 1000):
                await tick_requested.wait()
        if wait_ms <= periodic.TICK_MS or tick_requested.is_set():
            await _sleep_until_tick(broker)
        broker.tick()


async def _sleep_until_tick(broker: Broker) -> None:
    """Sleep for ``TICK_MS``, but wake up whenever a fast rate limit allows another task to start."""
    remaining_ms: float = periodic.TICK_MS
    while (wait_ms := broker.rate_limit_delay_ms()) < remaining_ms:
        await trio.sleep(wait_ms / 1000)
        broker.advance_rate_limits()
        remaining_ms -= wait_ms
    await trio.sleep(remaining_ms / 1000)
