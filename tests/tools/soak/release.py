"""An application whose names change with each deploy, except for one task type and its queue."""

import os

from tq import App, Finished

RELEASE = os.environ["SOAK_RELEASE"]

app = App()
limit = app.limit(RELEASE, rate="100/s")


@app.cron("0 2 1 1 *", name=RELEASE)
@app.task(name=RELEASE, queue=RELEASE)
def work() -> None:
    return None


@app.task(name="lasting", queue="lasting", limits=[limit])
def lasting() -> None:
    return None


@app.on_finished(lasting, name=f"{RELEASE}.record", queue=RELEASE)
def record(task: Finished[None]) -> None:
    return None
