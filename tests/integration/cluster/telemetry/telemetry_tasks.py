"""An app with SentryWorker, and TracingWorker on a provider that is not the global one."""

import os
import signal

from tests.integration.cluster.telemetry.telemetry_files import init_sentry, new_provider
from tq import App, current
from tq.contrib.opentelemetry import TracingWorker
from tq.contrib.sentry import SentryWorker

init_sentry()
app = App(worker_middleware=[SentryWorker(), TracingWorker(tracer_provider=new_provider())])


@app.task(name="thread")
def in_thread() -> None:
    raise ValueError


@app.task(name="process", executor="process")
def in_process() -> None:
    raise KeyError


@app.task(name="killed", executor="process")
def killed() -> None:
    if not current().crashes:
        os.kill(os.getpid(), signal.SIGKILL)
