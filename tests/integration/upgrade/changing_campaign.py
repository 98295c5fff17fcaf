"""A task whose first attempt fails after submitting its group, and whose second attempt returns other calls."""

from tq import App, Middleware, Retry, current, group


class RollBack(Middleware):
    def around(self, ctx, call_next):
        outcome = call_next()
        if ctx.type == "campaign" and ctx.attempt == 1:
            raise ConnectionError("the commit has failed")
        return outcome


app = App(edition=2027, worker_middleware=[RollBack()])


@app.task(name="send", queue="mail")
def send(number: int) -> int:
    return number


@app.task(name="campaign", retry=Retry(backoff_base=3600, cap=3600, jitter=0))
def campaign():
    """The test ends the backoff."""
    return group(send.task(10 * current().attempt + number) for number in range(3))
