"""Load generator processes, which send requests for a fixed time and print their results as JSON.

The ``singles`` load speaks the wire protocol directly over many sockets from one thread, so that it measures the broker
rather than 64 client threads. The other loads use the normal client. Each generator reports that it is ready and then
waits for a gate file that contains the common start time, so Python's startup is never measured. Every load function
returns the number of tasks and the duration of each request in seconds.
"""

import argparse
import json
import time
from collections.abc import Callable
from pathlib import Path

import attrs

from tq import Client, TaskSpec
from tq.bench import submitters
from tq.bench.app_tasks import app, call
from tq.bench.measurements import summarize_latencies
from tq.model import task_spec
from tq.net.options import ConnectionOptions

READY = "ready"
GATE_POLL_SECONDS = 0.005
BACKLOG_MAX = 4_000
BACKLOG_CHECK_BATCHES = 10
BACKLOG_POLL_SECONDS = 0.002


@attrs.frozen
class LoadPlan:
    """A load generator's command-line options."""

    address: str
    type: str
    gate: Path
    seconds: float
    batch: int
    connections: int
    payload: bytes
    priority: int

    def wait_for_start(self) -> float:
        """Report readiness, sleep until the start time in ``gate``, and return the monotonic time at which to stop."""
        print(READY, flush=True)
        while not self.gate.exists():
            time.sleep(GATE_POLL_SECONDS)
        start = float(self.gate.read_text("ascii"))
        time.sleep(max(0.0, start - time.monotonic()))
        return start + self.seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tq.bench.load_generators")
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument(
        "--address", required=True, help="comma-separated broker addresses; the singles load uses the first"
    )
    parser.add_argument("--type", default="bench.noop")
    parser.add_argument("--gate", type=Path, required=True, help="file to wait for, which contains the start time")
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--connections", type=int, default=submitters.CONNECTIONS)
    parser.add_argument("--payload-bytes", type=int, default=100)
    parser.add_argument("--priority", type=int, default=150)
    options = parser.parse_args()
    payload = b"x" * options.payload_bytes
    plan = LoadPlan(
        options.address,
        options.type,
        options.gate,
        options.seconds,
        options.batch,
        options.connections,
        payload,
        options.priority,
    )
    tasks, times = KINDS[options.kind](plan)
    print(json.dumps({"tasks": tasks, "seconds": plan.seconds, **attrs.asdict(summarize_latencies(times))}))


def submit_singly(plan: LoadPlan) -> tuple[int, list[float]]:
    """Submit one task per request from one blocking client."""
    with Client(plan.address) as client:
        client.stats()  # Connect before the measurement starts.
        return _time_calls(plan, lambda: client.submit(plan.type, plan.payload, priority=plan.priority))


def read_singly(plan: LoadPlan) -> tuple[int, list[float]]:
    """Read the same task repeatedly from one blocking client."""
    with Client(plan.address) as client:
        task = client.submit(plan.type, plan.payload)
        # `parts=0` omits large data such as the payload and the result.
        return _time_calls(plan, lambda: client.get(task.id, parts=0))


def _time_calls(plan: LoadPlan, call: Callable[[], object]) -> tuple[int, list[float]]:
    """Repeat ``call`` for the planned duration, and at least once."""
    times: list[float] = []
    stop_at = plan.wait_for_start()
    while not times or time.monotonic() < stop_at:
        started = time.perf_counter()
        call()
        times.append(time.perf_counter() - started)
    return len(times), times


def submit_batches(plan: LoadPlan) -> tuple[int, list[float]]:
    """Submit batches from one blocking client as fast as the broker responds."""
    times = []
    with Client(plan.address) as client:
        client.stats()  # Connect before the measurement starts.
        end = plan.wait_for_start()
        while time.monotonic() < end:
            started = time.perf_counter()
            client.submit_many(build_specs(plan))
            times.append(time.perf_counter() - started)
    return len(times) * plan.batch, times


def feed(plan: LoadPlan) -> tuple[int, list[float]]:
    """Submit batches while keeping the backlog below a few thousand tasks, so that the workers set the pace."""
    with Client(plan.address) as client:
        return _feed(plan, client, lambda: client.submit_many(build_specs(plan)))


def _feed(plan: LoadPlan, client: Client, submit: Callable[[], object]) -> tuple[int, list[float]]:
    """Call ``submit`` repeatedly, pausing while the backlog has grown by more than ``BACKLOG_MAX``."""
    times = []
    client.stats()  # Connect before the measurement starts.
    end = plan.wait_for_start()
    initial_backlog = count_pending(client)
    while time.monotonic() < end:
        started = time.perf_counter()
        submit()
        times.append(time.perf_counter() - started)
        while len(times) % BACKLOG_CHECK_BATCHES == 0 and count_pending(client) - initial_backlog > BACKLOG_MAX:
            if time.monotonic() > end:
                break
            time.sleep(BACKLOG_POLL_SECONDS)  # Polling without a pause would take a core from the benchmark.
    return len(times) * plan.batch, times


# ---- loads that use @app.task ----------------------------------------------------------------------


def submit_singly_with_app(plan: LoadPlan) -> tuple[int, list[float]]:
    """Like ``submit_singly``, but through ``@app.task`` with a payload of similar size."""
    text = plan.payload.decode()
    app.brokers = plan.address
    with app:
        app.client.stats()  # Connect before the measurement starts.
        # `call` is the benchmark's task, which does no work. The value of `number` is arbitrary.
        return _time_calls(plan, lambda: call.submit(text, number=7))


def feed_with_app(plan: LoadPlan) -> tuple[int, list[float]]:
    """Submit batches of the ``@app.task`` function ``call``, limiting the backlog so that the workers set the pace."""
    text = plan.payload.decode()
    app.brokers = plan.address
    with app:
        return _feed(plan, app.client, lambda: call.submit_many([(text, number) for number in range(plan.batch)]))


def build_specs(plan: LoadPlan) -> list[TaskSpec]:
    return [TaskSpec(type=plan.type, payload=plan.payload, priority=plan.priority) for _ in range(plan.batch)]


def count_pending(client: Client) -> int:
    """Return the number of pending tasks in all queues."""
    return sum(queue.pending_total for queue in client.queues())


# ---- many connections from one thread --------------------------------------------------------------


def submit_over_many_connections(plan: LoadPlan) -> tuple[int, list[float]]:
    """Keep one single-task submission in flight on each of many connections."""
    options = ConnectionOptions(plan.address)
    requests = submitters.Requests(task_spec.Spec(b"", plan.type, plan.payload, priority=plan.priority))
    callers = [submitters.TaskCaller(options, requests) for _ in range(plan.connections)]
    times = submitters.submit_concurrently(callers, plan.wait_for_start())
    return len(times), times


KINDS = {
    "one": submit_singly,
    "reads": read_singly,
    "singles": submit_over_many_connections,
    "many": submit_batches,
    "feed": feed,
    "app-one": submit_singly_with_app,
    "app-feed": feed_with_app,
}


if __name__ == "__main__":
    main()
