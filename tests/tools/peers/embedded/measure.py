"""Measures each embedded queue's speed and cost to its host. docs/internals/benchmarks.md has the setup.

- **Idle memory** is the proportional set size (PSS) of all processes, a second after one task, minus that of the
  application without a queue.
- **CPU time to start** covers all processes until the first result, including Python and FastAPI. The database and the
  bytecode already exist.
- **Time to resume.** All processes are killed during a step. The time runs from the restart until that step runs again.
- **Backlog and steps.** Handlers block until the backlog is submitted, which is a second's work at the rate of a
  warm-up. The time runs from their release until all have run and the last submission has its result. Tasks receive
  1 KB, and durable functions have five steps.
- **Added request latency.** One client calls an empty ``async def`` route with pauses of 2 ms, while four threads
  process a backlog. The idle latency is subtracted. For the equal rate, each handler sleeps until its turn. At the peak
  rate, a faster queue does more work.
"""

import sqlite3
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from math import nan
from typing import NamedTuple

from tests.tools.peers import rounds
from tests.tools.peers.embedded import STEPS
from tests.tools.peers.embedded.service import Service, run_service
from tests.tools.performance.common import describe_run
from tq.bench.measurements import get_percentile
from tq.devserver.processes import Sandbox

FEW_SLOTS, MANY_SLOTS = 4, 32
IDLE_SECONDS = 1.0
BACKLOG_SECONDS = 1.0
WARM_UP_RUNS = MANY_SLOTS * STEPS
REQUEST_PAUSE_SECONDS = 0.002
PERCENTILES = (0.5, 0.95)
EQUAL_RATE, EQUAL_RATE_SECONDS = 200, 3
"""A number of tasks per second that every system sustains, and the duration of that load."""


class System(NamedTuple):
    """A queue under test. A durable one has steps, and resumes interrupted tasks."""

    adapter: str
    processes: int
    is_durable: bool


SYSTEMS = {
    "tq": System("on_tq", processes=2, is_durable=True),
    "DBOS": System("on_dbos", processes=1, is_durable=True),
    "Huey": System("on_huey", processes=1, is_durable=False),
}
ROWS = {
    "Idle memory above the bare application (MiB of PSS)": ".0f",
    "CPU time to start the application and finish one task (s)": ".2f",
    "Time to restart and resume after SIGKILL (s)": ".1f",
    f"Backlog, {FEW_SLOTS} threads (tasks/s)": ",.0f",
    f"Durable steps, {FEW_SLOTS} threads (steps/s)": ",.0f",
    f"Backlog, {MANY_SLOTS} threads (tasks/s)": ",.0f",
    f"Durable steps, {MANY_SLOTS} threads (steps/s)": ",.0f",
    f"Request latency added by {EQUAL_RATE} tasks/s, p95 (ms)": ".2f",
    **{f"Request latency added at each system's peak rate, p{share * 100:.0f} (ms)": ".1f" for share in PERCENTILES},
}


def table(only: str, round_count: int) -> Iterator[str]:
    measurements = {name: partial(_measure, system) for name, system in SYSTEMS.items() if only in name}
    yield from rounds.format_by_measurement(rounds.alternate(measurements, round_count), ROWS)
    versions = " · ".join(f"{name} {version(name)}" for name in ("dbos", "huey", "fastapi", "uvicorn"))
    yield from describe_run(round_count)
    yield f"· {versions} · SQLite {sqlite3.sqlite_version}"


def _measure_bare_memory(sandbox: Sandbox) -> float:
    """Return the baseline, which drifts as unrelated processes share the application's libraries."""
    with run_service(sandbox, "on_nothing", FEW_SLOTS) as service:
        service.post("/run")
        return service.read_pss_mib()


def _measure(system: System) -> rounds.Figures:
    with Sandbox("tq-peers-") as sandbox:
        _initialize(sandbox, system.adapter)
        bare_mib = _measure_bare_memory(sandbox)
        with run_service(sandbox, system.adapter, FEW_SLOTS) as service:
            service.post("/run")
            cpu_seconds = service.read_cpu_seconds()
            idle_ms = _measure_idle_latencies(service)
            added_mib = service.read_pss_mib() - bare_mib
            assert len(service.list_processes()) == system.processes, "a detached process would not be counted"
            rates = _measure_rates(service, system)
            equal_rate_ms = _measure_equal_rate_latencies(service)
            busy_ms, _seconds = _measure_busy_latencies(service, _size_backlog(rates[0]))
            if system.is_durable:
                service.post(f"/hold/steps?count={STEPS}")
                service.post("/started")
        resume_seconds = _measure_resumption(sandbox, system) if system.is_durable else nan
    with Sandbox("tq-peers-") as sandbox, run_service(sandbox, system.adapter, MANY_SLOTS) as service:
        service.post("/run")
        rates += _measure_rates(service, system)
    loads = [(equal_rate_ms, 0.95), *((busy_ms, share) for share in PERCENTILES)]
    added_ms = [get_percentile(latencies, share) - get_percentile(idle_ms, share) for latencies, share in loads]
    return [added_mib, cpu_seconds, resume_seconds, *rates, *added_ms]


def _initialize(sandbox: Sandbox, adapter: str) -> None:
    """Create the database and compile the modules, which later starts do not repeat."""
    with run_service(sandbox, adapter, FEW_SLOTS) as service:
        service.post("/run")
        service.host.stop()


def _measure_resumption(sandbox: Sandbox, system: System) -> float:
    started = time.perf_counter()
    with run_service(sandbox, system.adapter, FEW_SLOTS) as service:
        service.post("/started")
        return time.perf_counter() - started


def _measure_rates(service: Service, system: System) -> list[float]:
    return [_measure_rate(service, "tasks"), _measure_rate(service, "steps") if system.is_durable else nan]


def _measure_rate(service: Service, kind: str) -> float:
    """Return the tasks or steps per second. A warm-up sizes the backlog, so that a slow disk does not prolong it."""

    def run_backlog(count: int) -> float:
        service.post(f"/hold/{kind}?count={count}")
        return count / service.post("/release")

    return run_backlog(_size_backlog(run_backlog(WARM_UP_RUNS)))


def _size_backlog(rate: float) -> int:
    return max(WARM_UP_RUNS, round(rate * BACKLOG_SECONDS / STEPS) * STEPS)


def _measure_idle_latencies(service: Service) -> list[float]:
    deadline = time.perf_counter() + IDLE_SECONDS
    return _measure_latencies(service, until=lambda: time.perf_counter() > deadline)


def _measure_equal_rate_latencies(service: Service) -> list[float]:
    latencies, seconds = _measure_busy_latencies(service, EQUAL_RATE * EQUAL_RATE_SECONDS, f"?rate={EQUAL_RATE}")
    assert seconds < EQUAL_RATE_SECONDS * 1.1, f"the system did not sustain {EQUAL_RATE} tasks per second"
    return latencies


def _measure_busy_latencies(service: Service, task_count: int, query: str = "") -> tuple[list[float], float]:
    """Return the latencies while a backlog runs, and the seconds that it took."""
    service.post(f"/hold/tasks?count={task_count}")
    with ThreadPoolExecutor(1) as pool:
        backlog = pool.submit(service.post, f"/release{query}")
        return _measure_latencies(service, until=backlog.done), backlog.result()


def _measure_latencies(service: Service, until: Callable[[], bool]) -> list[float]:
    """Return the sorted latencies of empty requests, in milliseconds."""
    latencies = []
    with service.connect() as connection:
        while not until():
            time.sleep(REQUEST_PAUSE_SECONDS)
            started = time.perf_counter()
            service.post_on(connection, "/ping")
            latencies.append((time.perf_counter() - started) * 1000)
    return sorted(latencies)
