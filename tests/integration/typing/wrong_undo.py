"""Uses of compensations that type checkers must reject. See ``wrong.py``."""

from __future__ import annotations

from tq import App, step

app = App()


@app.task
async def refund(order: str) -> None: ...


@step(undo=refund)  # error: arg-type, reportArgumentType reportCallIssue
async def charge(order: str, cents: int) -> str:
    return order


def plain(order: int) -> int:
    return order


step(undo=refund)(plain)  # error: arg-type, reportArgumentType reportCallIssue
step(undo=plain)  # error: call-overload, reportArgumentType
