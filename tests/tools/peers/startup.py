"""Compares the time that a new process needs to submit its first task."""

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from importlib.metadata import version

from tests.tools.peers import rounds
from tests.tools.peers.common import tq
from tests.tools.peers.tasks import redis
from tq.devserver.processes import Sandbox

TQ, CELERY = "tq", "Celery, Redis with fsync"
PROGRAMS = {
    TQ: """
from tq import App
app = App()
@app.task(name="double")
def double(number: int) -> int: ...
double.submit(1)
""",
    CELERY: """
import os
from celery import Celery
app = Celery("peers", broker=os.environ["REDIS_URL"])
@app.task(name="double")
def double(number): ...
double.delay(1)
""",
}
TIMED = "import time\nstarted = time.perf_counter()\n{}\nprint((time.perf_counter() - started) * 1000)"


def table(_only: str, round_count: int) -> Iterator[str]:
    """Yield the time to import each library, create an app and submit a task, with compiled bytecode."""
    with Sandbox("tq-peers-") as sandbox:
        environ = {
            **os.environ,
            "TQ_BROKERS": tq(sandbox, 1),
            "REDIS_URL": redis(sandbox),
            "PYTHONDONTWRITEBYTECODE": "",
        }
        measurements = {name: partial(_measure, program, environ) for name, program in PROGRAMS.items()}
        for measure in measurements.values():
            measure()  # This compiles the modules.
        results = rounds.alternate(measurements, round_count)
    yield from rounds.format_medians(results, {"Time (ms)": ".0f"})
    yield ""
    yield from rounds.format_ratios(results, [(TQ, CELERY)], ["Time (lower is better)"])
    yield ""
    yield f"{round_count} rounds · tq {version('tq')} · celery {version('celery')} · Python {sys.version.split()[0]}"


def _measure(program: str, environ: dict[str, str]) -> rounds.Figures:
    return [float(subprocess.check_output([sys.executable, "-c", TIMED.format(program)], env=environ))]
