"""A Celery app with Sentry's cron monitoring and, if it is installed, OpenTelemetry's Celery instrumentation."""

from __future__ import annotations

import os
from contextlib import suppress

import sentry_sdk
from celery import Celery
from celery.schedules import crontab
from opentelemetry import trace
from sentry_sdk.integrations.celery import CeleryIntegration

from tests.cluster.telemetry_files import new_provider

sentry_sdk.init(integrations=[CeleryIntegration(monitor_beat_tasks=True, exclude_beat_tasks=["unmonitored"])])
trace.set_tracer_provider(new_provider())
with suppress(ImportError):
    from opentelemetry.instrumentation.celery import CeleryInstrumentor

    CeleryInstrumentor().instrument()

app = Celery("monitored", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
app.conf.broker_connection_retry_on_startup = True
YEARLY = crontab(0, 0, "*", 1, 1)
app.conf.beat_schedule = {
    "unmonitored": {"task": "report", "schedule": YEARLY},
    "succeeds": {"task": "report", "schedule": YEARLY, "options": {"headers": {"mine": "kept"}}},
    "fails": {"task": "report", "schedule": YEARLY, "args": (True,)},
}


@app.task(name="report", bind=True)
def report(self, fails=False):
    if fails:
        raise ValueError
    return [sentry_sdk.get_traceparent().split("-")[0], (self.request.headers or {}).get("mine")]
