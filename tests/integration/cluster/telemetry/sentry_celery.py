"""A Celery app that reports failures through Sentry's own Celery integration."""

import logging
import os

import sentry_sdk
from celery import Celery

sentry_sdk.init()  # The DSN comes from SENTRY_DSN.
app = Celery("shop", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])


@app.task(bind=True, max_retries=1)
def fail(self):
    logging.getLogger("shop").info("before it fails")
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    raise ValueError("x")
