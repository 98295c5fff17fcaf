"""Waits with which a task deliberately keeps its slot."""

from tq import Client, TaskHandle


def block_for[T](handle: TaskHandle[T], timeout: float | None = None) -> T:
    handle.app.client.wait(handle.id, timeout)
    return handle.result()


async def ablock_for[T](handle: TaskHandle[T], timeout: float | None = None) -> T:
    await handle.app.acall(Client.wait, handle.id, timeout)
    return await handle.aresult()
