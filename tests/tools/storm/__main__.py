"""Kills the leader under thousands of workers that use TLS and API keys, and checks that none of them loses its lease.

Three real brokers run on free loopback ports. Every worker holds one lease and has one waiting claim. All workers list
the brokers in the same order, with the leader first, so they all reconnect to the same node. Two of them are ``tq
worker`` processes. One of those is killed together with the leader, and it must lose its lease.

The brokers share half of this machine's CPUs, and the workers share the rest, so the times are upper bounds.

A run takes about 90 seconds and needs two idle cores. ``--workers 600`` suits a busy machine.
"""

import argparse
import json
import os
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.integration.upgrade.released import unpack
from tq import Client, TaskSpec, limits
from tq.auth import api_keys
from tq.bench.host_info import read_cpu_seconds
from tq.broker.server.tls import HYBRIDS_SINCE
from tq.devserver.processes import TQ_COMMAND, Broker, Process, ProcessFailed, Sandbox, interrupt_on_sigterm, start_all
from tq.errors import TqError
from tq.system import RealRandom

FLEET = Path(__file__).with_name("fleet.py")
QUEUE, HOLD = "fleet", "storm.hold"  # The queue and the task type in `fleet.py`.
OPENSSL_CONF = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nGroups = ffdhe2048:P-256\n"
"""Makes the first key share of a simulated worker cheaper. A broker that accepts only P-256 rejects either one."""
FLEET_PROCESSES = 3  # Together, they can open connections faster than one broker accepts them.
RAMP_S = 4 * limits.HEARTBEAT_MS_DEFAULT / 1000  # Starting over whole intervals spreads the heartbeats evenly.
SETUP_S_MAX = 100.0
OBSERVE_S_MAX = 120.0
POLL_S = 0.5
REPORT_EVERY_S = 3.0
PROBE_PAUSE_S = 0.1
FAULTS = ("kill", "pause", "transfer")


class Storm:
    """The cluster and its workers."""

    def __init__(self, sandbox: Sandbox, options: argparse.Namespace) -> None:
        self._sandbox = sandbox
        self._options = options
        self._admin_key = self._write_key("admin", api_keys.new(RealRandom()).text)
        tls = create_certificates(sandbox.folder)
        self._ca_file = tls["ca_file"]
        settings = {
            "limits": {"disk_free_min_bytes": 0},
            "tls": {"clients": True, **tls},
            "auth": {"required": "true", "admin_key_file": str(self._admin_key)},
        }
        self.brokers = sandbox.brokers(3, settings)
        self.fleets: list[Process] = []
        self.real_workers: dict[str, Process] = {}

    def _write_key(self, name: str, key: str) -> Path:
        file = self._sandbox.folder / f"{name}.key"
        file.touch(0o600)
        file.write_text(key, "ascii")
        return file

    def connect(self, *brokers: Broker) -> Client:
        return Client([broker.address for broker in brokers], ca_file=self._ca_file, api_key=self._admin_key)

    def start(self) -> Broker:
        """Start the brokers and the workers, wait until each worker holds a lease, and return the leader."""
        options = self._options
        start_all(self.brokers, 2 * SETUP_S_MAX)
        leader = self._find_leader()
        self.brokers.sort(key=lambda broker: broker is not leader)
        addresses = ",".join(broker.address for broker in self.brokers)
        path = [unpack(self._sandbox.folder / "release", options.release)] if options.release else []
        with self.connect(self.brokers[0]) as client:
            key = self._write_key("worker", client.create_key("worker", "worker").key)
            environ = {"TQ_CA_FILE": self._ca_file, "TQ_API_KEY_FILE": str(key)}
            for name in ("survivor", "victim"):
                client.submit_many([TaskSpec(type=HOLD, payload=b"", queue=name)])
                self.real_workers[name] = self._sandbox.worker(
                    addresses,
                    "fleet",
                    "--queues",
                    name,
                    "--concurrency",
                    "2",
                    name=name,
                    path=[*path, FLEET.parent],
                    environ=environ,
                )
            if ssl.OPENSSL_VERSION_INFO < HYBRIDS_SINCE:
                (self._sandbox.folder / "openssl.cnf").write_text(OPENSSL_CONF)
                environ = {**environ, "OPENSSL_CONF": str(self._sandbox.folder / "openssl.cnf")}
            per_process = -(-options.workers // FLEET_PROCESSES)
            for first in range(0, options.workers, per_process):
                argv = [sys.executable, str(FLEET), f"--brokers={addresses}", f"--first={first}", f"--ramp={RAMP_S}"]
                argv += [f"--count={min(per_process, options.workers - first)}", f"--hosts={options.hosts}"]
                self.fleets.append(self._sandbox.process(f"fleet-{first}", argv, path, environ))
            for first in range(0, options.workers, limits.BATCH_TASKS_MAX):
                count = min(limits.BATCH_TASKS_MAX, options.workers - first)
                client.submit_many([TaskSpec(type=HOLD, payload=b"", queue=QUEUE) for _ in range(count)])
            for process in (*self.real_workers.values(), *self.fleets):
                process.start()
            self._separate_cpus()
            self._wait_for(lambda state: state.online > 0, time.monotonic() + SETUP_S_MAX)
            deadline_s = time.monotonic() + SETUP_S_MAX
            self._wait_for(lambda state: state.holding == options.workers and state.oldest_renewal_s > 0, deadline_s)
        return self._find_leader()

    def _separate_cpus(self) -> None:
        """Give half of the CPUs to the brokers' event loops, and the other half to the simulated workers."""
        cpus = sorted(os.sched_getaffinity(0))
        if len(cpus) > 1:
            for processes, share in ((self.brokers, cpus[::2]), (self.fleets, cpus[1::2])):
                for process in processes:
                    os.sched_setaffinity(process.pid, share)

    def _find_leader(self) -> Broker:
        with self.connect(*self.brokers) as client:
            name = client.cluster_status()["cluster"]["leader"]
        for broker in self.brokers:
            if broker.name == name:
                return broker
        raise ProcessFailed("the cluster has no leader. This machine may be too busy, so try fewer --workers")

    def _wait_for(self, is_reached: Callable[[FleetState], bool], deadline_s: float) -> None:
        while not is_reached(state := FleetState(self.fleets)):
            if time.monotonic() > deadline_s:
                raise ProcessFailed(
                    f"after {SETUP_S_MAX:g} s, only {state.online} workers were connected and {state.holding} held a "
                    f"lease. This machine may be too busy, so try fewer --workers. Their events: {dict(state.events)}"
                )
            time.sleep(POLL_S)


class FleetState:
    """The sum of the latest reports of the fleet's processes."""

    def __init__(self, fleets: list[Process]) -> None:
        self.brokers: Counter[str] = Counter()
        self.events: Counter[str] = Counter()
        self.holding = 0
        self.oldest_renewal_s = time.monotonic()
        for process in fleets:
            if not process.alive:
                raise ProcessFailed(f"{process.name} exited with code {process.exit_code}\n{process.tail()}")
            lines = process.log.read_text().split("\n")[:-1]  # The last line may be incomplete.
            report = json.loads(lines[-1]) if lines and lines[-1].startswith("{") else {}
            self.brokers.update(report.get("brokers", {}))
            self.events.update(report.get("events", {}))
            self.holding += report.get("holding", 0)
            self.oldest_renewal_s = min(self.oldest_renewal_s, report.get("oldest_renewal_s", 0.0))
        self.online = self.brokers.total() - self.brokers["offline"]


class Probe(threading.Thread):
    """A client that keeps submitting tasks, and records the longest time between two acknowledgements."""

    def __init__(self, client: Client) -> None:
        super().__init__(daemon=True)
        self.longest_gap_s = 0.0
        self.stopping = threading.Event()
        self._client = client

    def run(self) -> None:
        acknowledged_s = time.monotonic()
        while not self.stopping.wait(PROBE_PAUSE_S):
            try:
                self._client.submit_many([TaskSpec(type="storm.probe", payload=b"", queue="probe")])
            except TqError:
                is_acknowledged = False
            else:
                is_acknowledged = True
            now_s = time.monotonic()
            self.longest_gap_s = max(self.longest_gap_s, now_s - acknowledged_s)
            acknowledged_s = now_s if is_acknowledged else acknowledged_s


def create_certificates(folder: Path) -> dict[str, str]:
    """Create the certificates as a user would, and return the ``[tls]`` settings."""
    for arguments in (["ca"], ["issue", "node", "--host", "127.0.0.1"]):
        subprocess.run([*TQ_COMMAND, "certs", *arguments, "--directory", folder], capture_output=True, check=True)
    files = {"ca_file": "ca.pem", "cert_file": "node.pem", "key_file": "node.key"}
    return {setting: str(folder / name) for setting, name in files.items()}


def count_running(client: Client) -> dict[str, int] | None:
    """Return the number of running tasks in each queue, or None if the cluster does not respond quickly."""
    try:
        return {queue.name: queue.running for queue in client.queues(timeout=1)}
    except TqError:
        return None


def observe(storm: Storm, leader: Broker, options: argparse.Namespace) -> bool:
    """Inject the fault, print how the workers recover, and return whether exactly the dead worker lost its lease."""
    survivors = [broker for broker in storm.brokers if broker is not leader or options.fault == "transfer"]
    names = {broker.address: broker.name for broker in storm.brokers}
    with storm.connect(*storm.brokers) as probing, storm.connect(*reversed(survivors)) as client:
        term = client.cluster_status()["cluster"]["term"]
        before = FleetState(storm.fleets)
        cpu_s = {process: read_cpu_seconds(process.pid) for process in (*survivors, *storm.fleets)}
        probe = Probe(probing)
        probe.start()
        storm.real_workers["victim"].kill()
        started_s = time.monotonic()
        {"kill": leader.kill, "pause": leader.pause, "transfer": client.transfer_leadership}[options.fault]()
        print(f"{options.fault}: {leader.name}")
        milestones: dict[str, float] = {}
        next_report_s = 0.0
        while (elapsed_s := time.monotonic() - started_s) < OBSERVE_S_MAX:
            time.sleep(POLL_S)
            state, running = FleetState(storm.fleets), count_running(client)
            places = {names.get(address, address): count for address, count in sorted(state.brokers.items())}
            reached = {
                "all workers had left the old leader and were connected": (
                    state.online == options.workers and leader.name not in places
                ),
                "all leases were renewed": state.oldest_renewal_s > started_s + POLL_S,
                "the dead worker lost its lease": running is not None and not running["victim"],
            }
            for name in filter(reached.get, reached):
                milestones.setdefault(name, time.monotonic() - started_s)
            if elapsed_s >= next_report_s:
                next_report_s += REPORT_EVERY_S
                print(f"{elapsed_s:5.1f} s  holding {state.holding:5}  connected {places}", flush=True)
            if len(milestones) == len(reached):
                break
        probe.stopping.set()
        probe.join()
        cpu_s = {process: read_cpu_seconds(process.pid) - used_s for process, used_s in cpu_s.items()}
        cluster = client.cluster_status()["cluster"]
        lost = count_lost_leases(client)
    for event, count in (state.events - before.events).most_common():
        print(f"{count:7}  {event}")
    for name in reached:
        print(f"{name}: " + (f"after {milestones[name]:.1f} s" if name in milestones else "not observed"))
    print(f"leader: {cluster['leader']}; terms: {cluster['term'] - term}")
    print(f"longest wait of a client between two submissions: {probe.longest_gap_s:.1f} s")
    brokers_cpu = ", ".join(f"{broker.name} {cpu_s[broker]:.1f} s" for broker in survivors)
    print(f"CPU in {elapsed_s:.0f} s: {brokers_cpu}, workers {sum(map(cpu_s.get, storm.fleets)):.1f} s")
    print(f"leases that live workers lost: {lost} of {options.workers + 1}")
    return lost == 0 and {"all leases were renewed", "the dead worker lost its lease"} <= milestones.keys()


def count_lost_leases(client: Client) -> int:
    """Return how many tasks of the live workers have crashed, which is how the broker records a lost lease."""
    return sum(task.crashes > 0 for queue in (QUEUE, "survivor") for task in client.list_all(queue=queue))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.storm", description=__doc__)
    parser.add_argument("--workers", type=int, default=3_000, help="simulated workers (default: 3000)")
    parser.add_argument("--hosts", type=int, default=3_000, help="addresses that they connect from (default: 3000)")
    parser.add_argument("--fault", choices=FAULTS, default="kill", help="what happens to the leader (default: kill)")
    parser.add_argument("--release", metavar="COMMIT", help="run the workers of this commit against today's brokers")
    parser.add_argument("--keep", action="store_true", help="keep the directory with the logs")
    options = parser.parse_args()
    if not (0 < options.workers < limits.CONNECTIONS_MAX // 2 and 0 < options.hosts <= limits.CONNECTIONS_MAX):
        parser.error(
            f"--workers must be 1 to {limits.CONNECTIONS_MAX // 2 - 1}, and --hosts 1 to {limits.CONNECTIONS_MAX}"
        )
    interrupt_on_sigterm()
    with Sandbox("tq-storm-") as sandbox:
        if options.keep:
            print(f"logs: {sandbox.keep()}")
        try:
            storm = Storm(sandbox, options)
            return 0 if observe(storm, storm.start(), options) else 1
        except (ProcessFailed, TqError) as error:
            print(f"the run failed: {error}", file=sys.stderr)
            return 1


if __name__ == "__main__":
    sys.exit(main())
