"""Sample handlers for trying tq: ``tq worker tq.samples``.

- ``echo`` returns its payload.
- ``sleep`` waits for the number of seconds in its payload (1 by default), and returns that number.
- ``compute`` counts the primes below the number in its payload, in a child process.
- ``fail`` raises an error with its payload as the message. The prefix "fatal:" fails the task permanently, and "retry:"
  retries it after a second.
"""

import math

from tq.verdicts import Fatal, RetryAfter, Stopped
from tq.worker.context import Context
from tq.worker.handlers import Handlers

SLEEP_SECONDS_MAX = 24 * 3600.0
COMPUTE_BELOW_MAX = 50_000_000

HANDLERS = Handlers()


class Failed(Exception):
    """The error that the ``fail`` handler raises."""


@HANDLERS.handler("echo")
async def echo(payload: bytes, ctx: Context) -> bytes:
    return payload


@HANDLERS.handler("sleep", content_type="text/plain")
def sleep(payload: bytes, ctx: Context) -> bytes:
    """Wait for the number of seconds in the payload (default 1) unless cancelled, and return that number."""
    seconds = float(payload or b"1")
    if not 0 <= seconds <= SLEEP_SECONDS_MAX:
        raise Fatal(f"cannot sleep for {seconds:g} s: the duration must be between 0 and {SLEEP_SECONDS_MAX:g}")
    if ctx.wait_cancelled(seconds):
        raise Stopped
    return b"%g" % seconds


@HANDLERS.handler("compute", executor="process", content_type="text/plain")
def compute(payload: bytes, ctx: Context) -> bytes:
    """Return the number of primes below the number in the payload (default 100,000). This is CPU-bound work."""
    below = int(payload or b"100000")
    if not 0 <= below <= COMPUTE_BELOW_MAX:
        raise Fatal(f"cannot count primes below {below}: the number must be between 0 and {COMPUTE_BELOW_MAX}")
    return b"%d" % count_primes_below(below)


@HANDLERS.handler("fail")
def fail(payload: bytes, ctx: Context) -> bytes:
    """Fail with the payload as the error message.

    The prefix "fatal:" fails the task permanently, and "retry:" retries it after a second.
    """
    text = payload.decode(errors="replace") or "intentional failure"
    prefix, colon, rest = text.partition(":")
    if colon and prefix == "fatal":
        raise Fatal(rest.strip())
    if colon and prefix == "retry":
        raise RetryAfter(1, rest.strip())
    raise Failed(text)


def count_primes_below(bound: int) -> int:
    """Count the primes below ``bound`` with a sieve of odd numbers."""
    if bound <= 2:
        return 0
    sieve = bytearray([1]) * (bound // 2)  # sieve[i] represents 2 * i + 1. The entry for 1 counts the prime 2.
    for i in range(1, (math.isqrt(bound - 1) + 1) // 2 + 1):
        if i < len(sieve) and sieve[i]:
            prime = 2 * i + 1
            start = prime * prime // 2
            sieve[start::prime] = bytes(len(range(start, len(sieve), prime)))
    return sum(sieve)
