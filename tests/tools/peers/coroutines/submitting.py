"""Submits tasks from coroutines. Run it as ``python -m tests.tools.peers.coroutines.submitting MODULE SECONDS``.

It submits one task to connect, and then floods the queue for SECONDS. It prints the number of tasks in the flood and
their rate. After that, it submits one task for each line of input, in a transaction if the line is ``TRANSACTION``.
"""

import asyncio
import importlib
import os
import sys
import time
from contextlib import AsyncExitStack
from types import ModuleType

import psycopg

from tests.tools.peers.coroutines import TRANSACTION
from tests.tools.peers.coroutines.order import new_order

COROUTINES = 32


async def flood(system: ModuleType, end_s: float) -> int:
    count = 0
    while time.perf_counter() < end_s:
        await system.submit(new_order())
        count += 1
    return count


async def submit_on_request(system: ModuleType) -> None:
    requests = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    async with AsyncExitStack() as stack:
        if url := os.environ.get("PEERS_DATABASE"):
            connection = await stack.enter_async_context(await psycopg.AsyncConnection.connect(url, autocommit=True))
        async for line in requests:
            if line.decode().strip() == TRANSACTION:
                async with connection.transaction():
                    await system.submit_in(connection, new_order())
            else:
                await system.submit(new_order())


async def main() -> None:
    system, seconds = importlib.import_module(sys.argv[1]), float(sys.argv[2])
    async with system.connected():
        await system.submit(new_order())
        started_s = time.perf_counter()
        count = sum(await asyncio.gather(*(flood(system, started_s + seconds) for _ in range(COROUTINES))))
        print(count, count / (time.perf_counter() - started_s), flush=True)
        await submit_on_request(system)


if __name__ == "__main__":
    asyncio.run(main())
