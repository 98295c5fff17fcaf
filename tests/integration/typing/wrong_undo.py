"""Uses of compensations that type checkers must reject. See ``wrong.py``."""

from tq import App, step

app = App()


@app.task
async def refund(order: str) -> None: ...


@step(undo=refund)
async def charge(order: str) -> str:
    return order


def plain(order: int) -> int:
    return order


step(undo=refund)(plain)("a")  # error: arg-type, reportArgumentType
_ = charge(1)  # error: arg-type, reportArgumentType
step(undo=plain)  # error: call-overload, reportArgumentType
