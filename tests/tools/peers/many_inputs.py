"""Compares ``map`` with joblib's ``Memory`` in inputs per CPU second, for a function that does no work."""

from __future__ import annotations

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

COUNTS = (20_000, 200_000)
PR_SET_CHILD_SUBREAPER = 36
SETUP = """
import sys
texts = (f"document {number} " + "x" * 200 for number in range(int(sys.argv[1])))
def label(text: str) -> str:
    return text[:20]
"""
PROGRAMS = {
    "tq": """
from tq import App
app = App(edition=2027)
label = app.task(label)
with app.embedded("queue", concurrency=16):
    label.map(texts, store="labels.db")
""",
    "joblib": """
from joblib import Memory, Parallel, delayed
cached = Memory("cache", verbose=0).cache(label)
Parallel(n_jobs=16, prefer="threads")(delayed(cached)(text) for text in texts)
""",
}
HEADINGS = [f"{count:,} inputs, {run}" for count in COUNTS for run in ("first run", "resumed")]


def table(_only: str, round_count: int) -> Iterator[str]:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)  # The detached broker then counts as a child.
    results = rounds.alternate({name: partial(_measure, program) for name, program in PROGRAMS.items()}, round_count)
    yield from rounds.format_ratios(results, [("tq", "joblib")], HEADINGS)
    yield ""
    yield f"{round_count} rounds · tq {version('tq')} · joblib {version('joblib')}"


def _measure(program: str) -> rounds.Figures:
    rates = []
    for count in COUNTS:
        with tempfile.TemporaryDirectory() as folder:
            with open(f"{folder}/job.py", "w") as file:
                file.write(SETUP + program)
            rates += [count / _measure_cpu_s(folder, count) for _run in range(2)]
    return rates


def _measure_cpu_s(folder: str, count: int) -> float:
    before = os.times()
    subprocess.run([sys.executable, "job.py", str(count)], cwd=folder, env=os.environ | {"TQ_BROKERS": ""}, check=True)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system
