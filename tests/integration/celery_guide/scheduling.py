"""The page "Periodic Tasks"."""

import os

from celery import Celery
from celery.schedules import crontab, schedule, solar

app = Celery("scheduling", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="scheduling", timezone="Europe/London")


class Every(schedule):
    """A custom schedule class."""


@app.on_after_configure.connect
def setup_periodic_tasks(sender, **kwargs):
    sender.add_periodic_task(1.0, say.s("hello"), name="add every 1")
    sender.add_periodic_task(1.0, say.s("world"), expires=10)
    sender.add_periodic_task(Every(1.0), say.s("own"))
    sender.add_periodic_task(crontab(), say.s("each minute"))
    sender.add_periodic_task(crontab(hour=7, minute=30, day_of_week=1), say.s("Happy Mondays!"))
    sender.add_periodic_task(solar("sunset", -37.81753, 144.96715), say.s("good night"))


@app.task
def say(what):
    print(f"says {what}")
