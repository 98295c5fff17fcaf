"""The script behind ``make demo``: runs a workflow on real processes while killing some of them.

Three brokers and two workers count the words in Python's standard library, with one task per file and a final task
that sums the results. The demo kills a worker and the leader with SIGKILL, and one file is missing at first. It exits
with status 1 if the total differs from that of a plain loop. In a terminal, the cluster keeps running until Ctrl-C so
that you can explore the web UI. The demo removes all of its processes and files when it exits.
"""

import argparse
import os
import signal
import sys
import sysconfig
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from cluster.demo_tasks import app, count, report, total
from tq import Client, TaskFailed, group
from tq.devserver.environment import ACCESS_VARIABLES
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import (
    Broker,
    Process,
    ProcessFailed,
    Sandbox,
    interrupt_on_sigterm,
    pause_while_alive,
    start_all,
)
from tq.errors import TqError

ROOT = Path(__file__).resolve().parents[1]
SETTINGS = {
    "leases": {"lease_ms": 3_000, "heartbeat_ms": 1_000, "session_ms": 3_000},  # short, for fast recovery
    "limits": {"disk_free_min_bytes": 0},
}
SECONDS_MAX = 100.0

NEXT_STEPS = """
Next steps:
  cluster/demo_tasks.py             the tasks in this demo, as a template for your own
  tq dev cluster.demo_tasks         run them with a broker, a worker and the web UI
  docs/start/tutorial.md            from your first task to a three-node cluster
  make cluster                      run a local three-node cluster until Ctrl-C"""


class DemoFailed(Exception):
    """Raised when a step of the demo does not produce the expected result."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the demo, which counts the standard library's source files on a local cluster while killing processes.

    Return the exit code. On a terminal, the cluster keeps running afterwards until the user presses Ctrl-C.
    """
    parser = argparse.ArgumentParser(prog="python -m cluster.demo", description=(__doc__ or "").partition("\n\n")[2])
    parser.add_argument(
        "--files", type=int, default=2_000, metavar="N", help="maximum number of files to count (default: 2000)"
    )
    options = parser.parse_args(argv)
    interrupt_on_sigterm()
    for variable in ACCESS_VARIABLES:
        os.environ.pop(variable, None)
    library = Path(sysconfig.get_paths()["stdlib"])
    files = sorted(path for path in library.rglob("*.py") if "site-packages" not in path.parts)[: options.files]
    with Sandbox("tq-demo-") as sandbox:
        demo = Demo(sandbox)
        try:
            # The last file does not exist yet, so that one task fails and the demo can show a retry.
            demo.run([*files, sandbox.folder / "late.py"])
        except (DemoFailed, ProcessFailed, TqError) as error:
            print(f"\ndemo: {error}", file=sys.stderr)
            for process in sandbox.processes:
                print(process.tail(15), file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            print("\ndemo: interrupted, stopping all processes", file=sys.stderr)
            return 130
        print(NEXT_STEPS)
        if sys.stdout.isatty():
            with suppress(KeyboardInterrupt):
                print(f"\nThe cluster is still running at {demo.web_url}\nPress Ctrl-C to stop it.", flush=True)
                signal.pause()
    return 0


class Demo:
    """One run of the demo. ``handlers`` is the module that the workers load."""

    def __init__(self, sandbox: Sandbox, handlers: str = "cluster.demo_tasks") -> None:
        self.nodes = sandbox.brokers(3, SETTINGS)
        self.brokers = ",".join(node.address for node in self.nodes)
        self.workers = [
            sandbox.worker(self.brokers, handlers, "--concurrency", "4", name=name, path=[ROOT])
            for name in ("worker-1", "worker-2")
        ]
        self.started_at = time.perf_counter()
        self.last_report_id: str | None = None
        web_address = f"127.0.0.1:{find_free_ports(1)[0]}"
        self.nodes[0].environ["TQ_HTTP__LISTEN"] = web_address
        self.web_url = f"http://{web_address}"

    def run(self, files: Sequence[Path]) -> None:
        """Count ``files`` on the cluster, kill a worker and the leader along the way, and check the total against a
        local count.

        The last file must not exist yet. Its task fails, which lets the demo show the dead-letter queue and a retry.
        Raises DemoFailed, ProcessFailed or TqError.
        """
        start_all(self.nodes)
        for worker in self.workers:
            worker.start()
        with Client(self.brokers) as client, app.use(client):
            self.log(f"Started three brokers and two workers. The leader is {self.wait_for_leader().name}.")
            self.log(f"Web UI: {self.web_url}")

            workflow = group(count.task(str(path)) for path in files).then(total).submit()
            # The workflow's first step is the group of tasks that count the files.
            counting_group = workflow.steps[0]
            self.log(
                f"Submitted {len(files):,} tasks that each count one file, and a final task that sums their results."
            )

            self.report_until(lambda: client.group(counting_group.id).members["completed"] > len(files) // 4)
            self.kill_and_restart(self.workers[0], "a worker. Its unfinished tasks will be retried")
            self.report_until(lambda: client.group(counting_group.id).members["completed"] > len(files) // 2)
            self.kill_and_restart(self.wait_for_leader(), "the leader. The other brokers will elect a new one")
            self.log(f"The new leader is {self.wait_for_leader().name}.")

            self.report_until(lambda: workflow.status().ended)
            try:
                workflow.result()
            except TaskFailed as error:
                self.log(f"One task failed three times and is in the dead-letter queue: {error.remote.message}")
            files[-1].write_text("print('better late than never')\n")
            self.log("Created the missing file. Retrying only the dead task, which then triggers the sum:")
            workflow.retry()
            actual = workflow.result(timeout=SECONDS_MAX)
        self.nodes[0].wait_ready()  # It serves the web UI, and may be the killed leader.

        expected = total([count(str(path)) for path in files])  # calling a task directly runs it in this process
        self.log(f"    tq          {actual}")
        self.log(f"    plain loop  {expected}")
        if actual != expected:
            raise DemoFailed("the sums differ")
        self.log("The totals match: no file was lost or counted twice.")

    def report_until(self, until: Callable[[], bool]) -> None:
        """Wait until ``until`` returns True, and meanwhile print the results of the demo's periodic reporting task.

        Raises DemoFailed if a broker or worker exits, or if the demo takes too long.
        """
        while not until():
            for cron in app.client.crons():  # empty until a worker has declared the schedule
                if cron.last_id is not None and cron.last_id != self.last_report_id:
                    self.last_report_id = cron.last_id
                    self.log("    " + report.handle(cron.last_id).result(timeout=SECONDS_MAX))
            for process in (*self.nodes, *self.workers):
                if not process.alive:
                    raise DemoFailed(f"{process.name} exited unexpectedly with code {process.exit_code}")
            if time.perf_counter() > self.started_at + SECONDS_MAX:
                raise DemoFailed(f"the workflow did not finish within {SECONDS_MAX:g} s")
            # Sleep for one polling interval. The sleep ends early if that node exits.
            pause_while_alive(self.nodes[0])

    def kill_and_restart(self, process: Process, description: str) -> None:
        """Kill a process with SIGKILL and start it again."""
        process.kill()
        self.log(f"kill -9 {process.pid}: {process.name}, {description}.")
        process.start()

    def wait_for_leader(self) -> Broker:
        """Wait until the cluster has a leader, and return it."""
        while True:
            for node in self.nodes:
                if node.alive and node.is_leader():
                    return node
            if time.perf_counter() > self.started_at + SECONDS_MAX:
                raise DemoFailed("no leader was elected")
            # Sleep for one polling interval. The sleep ends early if that node exits.
            pause_while_alive(self.nodes[0])

    def log(self, text: str) -> None:
        print(f"{time.perf_counter() - self.started_at:5.1f} s  {text}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
