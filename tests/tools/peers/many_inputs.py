"""Compares ``map`` with joblib's ``Memory`` in inputs per CPU second, for a function that does no work."""

import ctypes
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.metadata import version

from tests.tools.peers import rounds
from tests.tools.peers.tuning import format_tunings, tune
from tests.tools.performance.common import describe_run_briefly

COUNTS = (20_000, 200_000)
THREAD_COUNTS = (1, 4, 16)
PR_SET_CHILD_SUBREAPER = 36
SETUP = """
import sys
count, threads = map(int, sys.argv[1:])
texts = (f"document {number} " + "x" * 200 for number in range(count))
def label(text: str) -> str:
    return text[:20]
"""
PROGRAMS = {
    "tq": """
from tq import App
app = App()
label = app.task(label)
with app.embedded("queue", concurrency=threads):
    label.map(texts, store="labels.db")
""",
    "joblib": """
from joblib import Memory, Parallel, delayed
cached = Memory("cache", verbose=0).cache(label)
Parallel(n_jobs=threads, prefer="threads")(delayed(cached)(text) for text in texts)
""",
}
HEADINGS = [f"{count:,} inputs, {run}" for count in COUNTS for run in ("first run", "resumed")]


def table(_only: str, round_count: int) -> Iterator[str]:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)  # The detached broker then counts as a child.
    tunings = {
        name: tune(name, THREAD_COUNTS, partial(_measure_first_run, program), "threads")
        for name, program in PROGRAMS.items()
    }
    measurements = {name: partial(_measure, program, tunings[name].fastest) for name, program in PROGRAMS.items()}
    yield from rounds.format_ratios(rounds.alternate(measurements, round_count), [("tq", "joblib")], HEADINGS)
    yield from format_tunings(tunings)
    yield from describe_run_briefly(round_count, f"joblib {version('joblib')}")


def _measure_first_run(program: str, threads: int) -> float:
    return _measure_runs(program, threads, COUNTS[0], runs=1)[0]


def _measure(program: str, threads: int) -> rounds.Figures:
    return [rate for count in COUNTS for rate in _measure_runs(program, threads, count, runs=2)]


def _measure_runs(program: str, threads: int, count: int, runs: int) -> list[float]:
    """Return the inputs per CPU second of consecutive runs in a new directory."""
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/job.py", "w") as file:
            file.write(SETUP + program)
        return [count / _measure_cpu_s(folder, count, threads) for _run in range(runs)]


def _measure_cpu_s(folder: str, count: int, threads: int) -> float:
    before = os.times()
    argv = [sys.executable, "job.py", str(count), str(threads)]
    subprocess.run(argv, cwd=folder, env=os.environ | {"TQ_BROKERS": ""}, check=True)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system
