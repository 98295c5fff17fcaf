"""Uses of steps that type checkers must reject. See ``wrong.py``."""

from tq import App, step

app = App()


@step
async def charge(order: str, cents: int) -> str:
    return order


@app.task
def count(text: str) -> int:
    return len(text)


async def send(order: str) -> None: ...


async def sell() -> None:
    await charge("a")  # error: call-arg, reportCallIssue
    await charge(1, 2)  # error: arg-type, reportArgumentType
    _cents: int = await charge("a", 5)  # error: assignment, reportAssignmentType
    _text: str = await count.task("a")  # error: assignment, reportAssignmentType
    await step(send)(5)  # error: arg-type, reportArgumentType


allowed = app.promise("allowed", bool)
allowed.complete("order-17", "yes")  # error: arg-type, reportArgumentType
allowed.handle(key="order-17").complete("yes")  # error: arg-type, reportArgumentType
app.promise("allowed", bool, expire_in=60)  # error: call-overload, reportCallIssue
