"""A script that maps a paid call: ``python -m map_job TASK``. Later calls are held while the file ``hold`` exists."""

import asyncio
import os
import signal
import sys
from contextlib import nullcontext
from threading import Event

from cryptography.fernet import Fernet

from tq import App, JsonCodec, Retry, current

TEXTS = [f"secret-{number:02}" for number in range(60)]
FREE, SLOTS, FIRST_ROUND = 10, 2, 32
IS_HELD = os.path.exists("hold")


class Encrypted:
    encrypts, cipher, json = True, Fernet("A" * 43 + "="), JsonCodec()

    def encode(self, value, hint):
        kind, plain = self.json.encode(value, hint)
        return f"{kind}+fernet", self.cipher.encrypt(plain)

    def decode(self, data, kind, hint):
        return self.json.decode(self.cipher.decrypt(data), kind.removesuffix("+fernet"), hint)


app = App(codec=Encrypted())


def pay(text: str) -> str:
    with open("ledger", "a") as ledger:
        ledger.write(f"{text}\n")
    while text >= TEXTS[FREE] and os.path.exists("hold"):
        Event().wait(0.02)
    return text.ljust(10_000)


thread = app.task(name="thread")(pay)


@app.task(executor="process")
def process(text: str) -> str:
    return pay(text)


@app.task
async def coroutine(text: str) -> str:
    return await asyncio.to_thread(pay, text)


@app.task(retry=Retry(backoff_base=0.01))
def flaky(text: str) -> str:
    if current().attempt == 1:
        raise ConnectionError
    return pay(text)


async def amap():
    async with app.embedded("queue", concurrency=SLOTS, drain=0):
        # At Ctrl-C, `gather` raises as soon as its other branch has ended.
        other = asyncio.Event().wait() if IS_HELD else asyncio.to_thread(int)
        return (await asyncio.gather(coroutine.amap(TEXTS, store="results/a.db"), other))[0]


async def gather():
    idle = coroutine.options(delay=3_600).amap(TEXTS[:1] if IS_HELD else [], store=None)
    return (await asyncio.gather(coroutine.amap(TEXTS, store="results/a.db"), idle))[0]


def stall():
    """Yield the inputs of the first round, and then release their calls and block."""
    yield from TEXTS[:FIRST_ROUND]
    os.unlink("hold")
    Event().wait()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job inherits an ignored SIGINT.
    if sys.argv[1] == "amap":
        results = asyncio.run(amap())
    elif sys.argv[1] == "gather":
        with app.embedded("queue", concurrency=SLOTS, drain=0):
            results = asyncio.run(gather())
    elif sys.argv[1] == "stalled":
        with app.embedded("queue", concurrency=SLOTS):
            results = thread.map(stall(), store="results/a.db")
    else:
        with nullcontext() if os.environ["TQ_BROKERS"] else app.embedded("queue", concurrency=SLOTS):
            results = globals()[sys.argv[1]].map(TEXTS, store="results/a.db")
    assert list(map(str.strip, results)) == TEXTS
