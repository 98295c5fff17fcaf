"""A Celery app that initializes Sentry in the worker's main process, and OpenTelemetry in each pool process."""

import os
import signal
import sys
import threading
from pathlib import Path

from celery import Celery, signals
from opentelemetry import trace
from sentry_sdk.integrations.celery import CeleryIntegration

from tests.integration.cluster.telemetry.telemetry_files import init_sentry, new_provider

app = Celery("shop", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
app.conf.control_exchange = "telemetry"


@signals.celeryd_init.connect
def start_sentry(**_arguments):
    init_sentry(CeleryIntegration())


@signals.worker_process_init.connect
def start_tracing(**_arguments):
    trace.set_tracer_provider(new_provider())


@app.task(name="fail", bind=True)
def fail(self):
    trace.get_tracer("shop").start_span(self.request.hostname).end()
    raise ValueError


@app.task(name="hang", time_limit=0.1)
def hang():
    threading.Event().wait()


@app.task(name="exit")
def leave():
    sys.exit(3)


@app.task(name="killed")
def killed(marker):
    if not Path(marker).exists():
        Path(marker).touch()
        os.kill(os.getpid(), signal.SIGKILL)
