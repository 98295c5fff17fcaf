"""A Celery app with Sentry's cron monitoring and OpenTelemetry's Celery instrumentation."""

import os
import signal
from pathlib import Path

import sentry_sdk
from celery import Celery
from celery.schedules import crontab
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from sentry_sdk.integrations.celery import CeleryIntegration

from tests.integration.cluster.telemetry.telemetry_files import new_provider

sentry_sdk.init(
    integrations=[CeleryIntegration(monitor_beat_tasks=True, exclude_beat_tasks=["unmonitored"])],
    auto_enabling_integrations=False,
)
trace.set_tracer_provider(new_provider(flushes_at_exit=True))
CeleryInstrumentor().instrument()

app = Celery("monitored", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
app.conf.broker_connection_retry_on_startup = True
YEARLY = crontab(0, 0, "*", 1, 1)
app.conf.beat_schedule = {
    "unmonitored": {"task": "report", "schedule": YEARLY},
    "succeeds": {"task": "report", "schedule": YEARLY, "options": {"headers": {"mine": "kept"}}},
    "fails": {"task": "report", "schedule": YEARLY, "args": (True,)},
    "killed": {"task": "killed", "schedule": YEARLY},
}


@app.task(name="report", bind=True)
def report(self, fails=False):
    if fails:
        raise ValueError
    return [sentry_sdk.get_traceparent().split("-")[0], (self.request.headers or {}).get("mine")]


@app.task(name="killed")
def killed():
    marker = Path(os.environ["TELEMETRY_FILE"]).with_name("killed")
    if not marker.exists():
        marker.touch()
        sentry_sdk.flush()
        os.kill(os.getpid(), signal.SIGKILL)
