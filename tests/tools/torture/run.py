"""The torture run: rounds of full load and injected faults, each followed by a drain and a history check.

    round: Clients submit tasks, and both ``tq worker`` and misbehaving workers run them. Meanwhile, brokers and
           workers are killed, paused and partitioned (see chaos.py). Then the cluster's members change or a store
           is corrupted, while the clients and workers continue (see membership.py).
    drain: Clients and faults stop, and the other processes run until every task has finished.
    check: The final states and merged histories go to tq/sim/checkers/history.py. No call may exceed its timeout.
    end:   All current members stop, and their states must be identical. Intact nodes must never have disagreed.

Rounds limit the checker's memory use in long runs, and report a violation early.

The clients send every kind of request at full speed, and a fault is injected every second or two. These modules define
the rules:

    tq/sim/checkers/history.py  requests and responses
    ledger.py                   the effects of durable tasks, which they record in an external ledger
    document_checks.py          named limits, batches, hooks and stored values
    campaign_checks.py          returned workflows that take several requests
    hangs.py                    timeouts of calls
    final_state.py              the nodes' final states

Retention purges child tasks, compensations and hooks after ``PARTS_KEEP_SECONDS`` unless another task needs them. The
other tasks stay, because the checker needs their final states.

The summary's task and request counts exclude the order and document workloads. A membership change counts once for each
node. If no leader is found, a fault that is aimed at the leader hits a random node, and still counts as a leader fault.
"""

import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

import attrs

from tests.tools.torture import campaign_checks, chaos, document_checks, hangs, ledger
from tests.tools.torture.answers import Answers
from tests.tools.torture.chaos import Fault
from tests.tools.torture.ends import read_ends, read_orders
from tests.tools.torture.failed import TortureFailed
from tests.tools.torture.fault_injector import FaultInjector
from tests.tools.torture.group import DISAGREED, INSTALLED, Group
from tests.tools.torture.ledger import Ledger
from tests.tools.torture.membership import Operator
from tests.tools.torture.recorder import Recorder
from tests.tools.torture.work import ORDERS, PARTS, QUEUES, STOP
from tq import Client
from tq.devserver.processes import Process, Sandbox
from tq.errors import InvalidState, TqError
from tq.sim.checkers.history import Violation, check, highest_fence
from tq.sim.checkers.history_records import History, parse

ROOT = Path(__file__).resolve().parents[3]
CLIENTS = 2
ROUND_SECONDS_MAX = 45.0
BEGIN_SECONDS_MAX = 60.0
LISTED_MAX = 1_000  # Tasks in each page of a listing
DRAIN_SECONDS_MAX = float(os.environ.get("TQ_TORTURE_DRAIN_SECONDS", "120"))
"""How long the drain may last without progress."""
UNREACHABLE_SECONDS_MAX = 20.0
FAULT_SECONDS = 1.5
ROUNDS_PER_UPGRADE = 2
PARTS_KEEP_SECONDS = 0.5


@attrs.define
class Report:
    """The statistics of a run, for its summary."""

    rounds: int = 0
    tasks: int = 0
    requests: int = 0  # only those in the history, which excludes the requests for orders and documents
    grants: int = 0
    reads: int = 0
    faults: Counter[str] = attrs.field(factory=Counter)
    changes: Counter[str] = attrs.field(factory=Counter)  # membership changes, one for each node
    faults_during_changes: int = 0
    states: Counter[str] = attrs.field(factory=Counter)
    orders: Counter[str] = attrs.field(factory=Counter)
    documents: Counter[str] = attrs.field(factory=Counter)
    answers: Counter[str] = attrs.field(factory=Counter)
    crashes: int = 0
    fence_floor: int = 0
    call_seconds_max: float = 0.0
    call_seconds_max_all: float = 0.0  # only of processes that have all addresses
    healed_seconds_max: float = 0.0
    purged: int = 0  # by retention. This is a lower bound, because a node's counters restart with it.
    snapshots: int = 0
    state: str = ""
    breaches: list[Violation] = attrs.field(factory=list)

    def add(self, history: History) -> None:
        self.rounds += 1
        self.tasks += len(history.finals)
        self.grants += len(history.grants)
        self.reads += len(history.reads)
        self.states.update(final.state for final in history.finals)
        self.crashes += sum(final.crashes for final in history.finals)
        self.answers.update(f"submit {submit.answer or 'unknown'}" for submit in history.submits)
        self.answers.update(
            f"{'pause' if setting.paused else 'resume'} {'done' if setting.index else 'unknown'}"
            for setting in history.settings
        )
        self.answers.update(f"report {report.answer or 'unknown'}" for report in history.reports)
        self.answers.update(
            f"{change.verb} {change.state or change.error or 'unknown'}".lower() for change in history.changes
        )

    def lines(self) -> Iterable[str]:
        yield (
            f"{self.rounds} rounds · {self.tasks} tasks · {self.requests} recorded requests · "
            f"{self.grants} grants seen · {self.reads} reads"
        )
        yield f"{self.faults.total()} faults: {_format_counts(self.faults)}"
        yield f"{self.changes.total()} membership changes: {_format_counts(self.changes)}"
        if self.changes:
            yield f"faults during membership changes: {self.faults_during_changes}"
        yield f"ends: {_format_counts(self.states)} · retention purged at least {self.purged} child tasks"
        yield f"orders: {_format_counts(self.orders)}"
        yield f"documents: {_format_counts(self.documents)}"
        yield f"answers: {_format_counts(self.answers)}"
        yield f"crashes counted by the broker: {self.crashes} · highest fence {self.fence_floor}"
        yield (
            f"longest call {self.call_seconds_max:.1f} s, "
            f"with all addresses configured {self.call_seconds_max_all:.1f} s · recovered "
            f"{self.healed_seconds_max:.1f} s after the faults"
        )
        if self.state:
            yield f"{self.state} · {self.snapshots} snapshots installed"
        yield from (f"BREACH {breach}" for breach in self.breaches[:50])
        by_rule = Counter(breach.rule for breach in self.breaches)
        found = ", ".join(f"{rule} {count}" for rule, count in sorted(by_rule.items()))
        yield f"breaches: {found}" if found else "no breach of the contract"


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) or "none"


def torture(
    sandbox: Sandbox,
    seconds: float,
    seed: int,
    log: Callable[[str], None],
    nodes: int = 1,
    profile: str = "fast",
    *,
    on_hosts: bool = False,
    changes_members: bool = False,
    upgrade_from: str | None = None,
    has_done_enough: Callable[[Report], bool] = lambda report: report.rounds > 0,
) -> Report:
    """Run rounds for about ``seconds``, and return a report with any violations.

    The run continues past that time until ``has_done_enough`` accepts the report. A violation ends it early.
    With ``upgrade_from``, the nodes start with that commit's code, and are upgraded one at a time under load.
    Raises ``TortureFailed`` or ``ProcessFailed``.
    """
    report = Report()
    with Group(sandbox, nodes, profile, on_hosts=on_hosts, changes_members=changes_members) as group:
        if upgrade_from is not None:
            group.use_release(upgrade_from)
        group.start()
        deadline = time.monotonic() + seconds
        while not report.breaches and (not has_done_enough(report) or time.monotonic() < deadline - 5):
            # An extra round gets the full time, because a short one would do little work on a busy machine.
            remaining_s = deadline - time.monotonic() if has_done_enough(report) else seconds
            remaining_s = max(5.0, remaining_s)
            length = min(remaining_s * 0.6 if remaining_s < ROUND_SECONDS_MAX else ROUND_SECONDS_MAX, ROUND_SECONDS_MAX)
            round_ = _Round(sandbox, group, report, length, seed + report.rounds, log)
            history = round_.run()
            report.add(history)
            report.requests += round_.count_requests()
            report.breaches = check(history, drained=True, fence_floor=report.fence_floor)
            report.breaches += [*round_.orders, *round_.hung()]
            report.fence_floor = max(report.fence_floor, highest_fence(history))
            log(f"round {report.rounds}: {len(history.finals)} tasks, {len(report.breaches)} breaches")
        index, digests = group.stop_and_compare()
        report.snapshots = group.count_logged(INSTALLED)
        if false_alarms := group.count_logged(DISAGREED) - group.expected_disagreements:
            report.breaches.append(Violation("state", "the logs", f"intact nodes disagreed {false_alarms} times"))
        if len(digests) > 1:
            hex_digests = ", ".join(digest.hex()[:16] for digest in digests)
            report.breaches.append(Violation("state", f"index {index}", f"the nodes have {hex_digests}"))
        elif nodes > 1:
            report.state = f"{nodes} nodes with one state at index {index}: {digests.pop().hex()[:16]}"
    return report


class _Round:
    def __init__(
        self, sandbox: Sandbox, group: Group, report: Report, seconds: float, seed: int, log: Callable[[str], None]
    ) -> None:
        self._sandbox = sandbox
        self._group = group
        self._report = report
        self._seconds = seconds
        self._seed = seed
        self._log = log
        self._name = f"r{report.rounds}"
        self._folder = sandbox.folder / f"{self._name}-history"
        self._folder.mkdir()
        self._environ = {"TQ_TORTURE_HISTORY": str(self._folder), "TQ_TORTURE_SEED": str(seed)}
        self._answers = Answers(Ledger(self._folder), f"{self._name}-drain")
        self._fewest_unfinished = sys.maxsize  # during the drain
        self._progress_at = 0.0  # when that number last fell
        self.orders: list[Violation] = []  # the violations in the ledger

    def run(self) -> History:
        workers = {process.name: process for process in self._workers()}
        clients = {process.name: process for process in self._clients()}
        with Client(self._group.addresses, unreachable_timeout=UNREACHABLE_SECONDS_MAX) as client:
            client.set_queue(PARTS, finished_keep=PARTS_KEEP_SECONDS, dead_keep=PARTS_KEEP_SECONDS)
            self._begin(client, workers, clients)
            if self._group.outdated and self._report.rounds % ROUNDS_PER_UPGRADE == 0:
                self._group.upgrade_one()
                self._report.changes["upgrade"] += 1
            self._inject_faults(workers, clients)
            self._report.healed_seconds_max = max(self._report.healed_seconds_max, self._group.healed())
            if self._group.pool is not None:
                self._change_members(workers, clients)
            (self._folder / STOP).touch()
            for process in clients.values():
                code = process.wait(60)
                if code != 0:
                    raise TortureFailed(f"{process.name} exited with status {code}\n{process.tail()}")
            self._drain(client, workers)
            for process in workers.values():
                # A misbehaving worker may not have installed its signal handler yet.
                if process.stop(60) not in (0, -signal.SIGTERM if "rough" in process.name else 0):
                    raise TortureFailed(f"{process.name} exited with status {process.exit_code}\n{process.tail()}")
            ids = sorted({submit.id for submit in self._history().submits})
            read_ends(client, Recorder(self._folder, f"{self._name}-ends"), ids)
            self._check_orders(client)
            events = {(queue, event): count for queue, event, count in client.stats()["events"]}
            self._report.purged = max(self._report.purged, events.get((PARTS, "purged"), 0))
            return self._history()

    def _check_orders(self, client: Client) -> None:
        lines = ledger.read(self._folder)
        ends = read_orders(client, [line["id"] for line in lines if line["what"] == "ordered"])
        self._report.orders.update(end.state for end in ends.values())
        self._report.orders.update(line["what"] for line in lines if line["what"] in ("answered", "refused"))
        documents = document_checks.read_ends(client, lines)
        self._report.documents.update(end.state for end in documents.values())
        self.orders = [*ledger.check(lines, ends), *document_checks.check(lines, documents)]
        self.orders += [*document_checks.check_slots(client), *campaign_checks.check(client, lines)]

    def _begin(self, client: Client, workers: dict[str, Process], clients: dict[str, Process]) -> None:
        """Start all processes and wait until each is active."""
        for process in (*workers.values(), *clients.values()):
            if self._group.hosts is not None:
                self._group.hosts.place(process)
            process.start()
        deadline = time.monotonic() + BEGIN_SECONDS_MAX
        while True:
            self._check_all_alive(workers)
            names = self._registered_workers(client)
            idle = [name for name in workers if not any(registered.startswith(name) for registered in names)]
            idle += [name for name in clients if not any(self._folder.glob(f"{name}-*.jsonl"))]
            if not idle:
                return
            if time.monotonic() > deadline:
                tails = "\n".join(process.tail(10) for process in self._sandbox.processes if process.name in idle)
                raise TortureFailed(f"{idle} did not start within {BEGIN_SECONDS_MAX:g} s\n{tails}")
            time.sleep(0.1)

    def _workers(self) -> list[Process]:
        started = []
        for number in range(2):
            started.append(self._worker("handlers", f"{self._name}-worker-{number}", number, QUEUES, 8))
            # Orders get separate workers, because each child process imports everything that its worker serves.
            started.append(self._worker("campaigns", f"{self._name}-seller-{number}", number, [ORDERS, PARTS], 4))
            started.append(self._python("worker", f"{self._name}-rough-{number}", number))
        return started

    def _worker(self, module: str, name: str, number: int, queues: Sequence[str], slots: int) -> Process:
        options = ("--queues", ",".join(queues), "--concurrency", str(slots), "--name", name)
        return self._sandbox.worker(
            self._addresses(number),
            f"tests.tools.torture.{module}",
            *options,
            name=name,
            path=[ROOT],
            environ=self._environ,
        )

    def _addresses(self, number: int) -> str:
        return self._group.addresses_for(number + 2 * self._report.rounds)

    def _clients(self) -> list[Process]:
        options = ["--begun", str(time.time()), *(["--mixed"] if self._group.outdated else [])]
        return [self._python("client", f"{self._name}-client-{n}", 100 + n, *options) for n in range(CLIENTS)]

    def _python(self, module: str, name: str, number: int, *more: str) -> Process:
        argv = [sys.executable, "-m", f"tests.tools.torture.{module}", "--brokers", self._addresses(number)]
        argv += ["--history", str(self._folder), "--by", name, "--seed", str(self._seed * 1_000 + number), *more]
        return self._sandbox.process(name, argv, path=[ROOT], environ=self._environ)

    def _inject_faults(self, workers: dict[str, Process], clients: dict[str, Process]) -> None:
        """Inject the round's faults. All processes are running again when this returns."""
        names = [list(processes) for processes in (self._group.by_name, workers, clients)]
        has_machines, has_hosts = bool(self._group.machines), self._group.hosts is not None
        plan = chaos.plan(
            self._seed, self._seconds, *names, FAULT_SECONDS, has_machines=has_machines, has_hosts=has_hosts
        )
        rng = random.Random(self._seed)
        FaultInjector(self._group, workers, clients, self._report.faults, self._log, rng).run(plan, self._seconds)

    def _change_members(self, workers: dict[str, Process], clients: dict[str, Process]) -> None:
        report, rng = self._report, random.Random(self._seed)

        def inject(fault: Fault) -> None:
            FaultInjector(self._group, workers, clients, report.faults, self._log, rng).run([fault], 0.0)
            report.faults_during_changes += 1

        Operator(self._sandbox, self._group, inject, report.changes, self._log, self._seed).run()

    def count_requests(self) -> int:
        return sum(path.read_bytes().count(b',"call":') for path in self._folder.glob("*.jsonl"))

    def hung(self) -> list[Violation]:
        """Return a violation for each call that exceeded its timeout."""
        breaches = []
        for path in sorted(self._folder.glob("*.jsonl")):
            if "-client-" in path.name or "-rough-" in path.name:
                violations, longest = hangs.find(path.stem, path.read_text("utf-8", "replace").splitlines())
                breaches += violations
                report = self._report
                report.call_seconds_max = max(report.call_seconds_max, longest)
                if "-client-0-" in path.name or "-rough-0-" in path.name:
                    report.call_seconds_max_all = max(report.call_seconds_max_all, longest)
        return breaches

    def _drain(self, client: Client, workers: dict[str, Process]) -> None:
        """Wait until all tasks have finished and each ``tq worker`` has registered, so that it handles SIGTERM."""
        self._resume(client)
        names = {process.name for process in workers.values() if "rough" not in process.name}
        started = time.monotonic()
        self._progress_at = started
        while (left := self._describe_remaining(client, names)) != "":
            if time.monotonic() > self._progress_at + DRAIN_SECONDS_MAX:
                tails = "\n".join(broker.tail() for broker in self._group.brokers)
                raise TortureFailed(f"not drained, and no progress for {DRAIN_SECONDS_MAX:g} s: {left}\n{tails}")
            self._check_all_alive(workers)
            time.sleep(0.2)
        self._log(f"  drained in {time.monotonic() - started:.1f} s")

    def _check_all_alive(self, workers: dict[str, Process]) -> None:
        for process in (*self._group.brokers, *workers.values()):
            if not process.alive:
                raise TortureFailed(
                    f"{process.name} exited unexpectedly with status {process.exit_code}\n{process.tail()}"
                )

    def _registered_workers(self, client: Client) -> list[str]:
        try:
            return [worker.name for worker in client.workers()]
        except TqError as error:
            self._log(f"  beginning: {error}")
            return []

    def _describe_remaining(self, client: Client, names: set[str]) -> str:
        """Describe what the drain is still waiting for, or return an empty string."""
        try:
            for promise in self._answers.open(client, LISTED_MAX):
                self._answers.give(client, promise)
            missing = names - {worker.name for worker in client.workers()}
            queues = client.queues()  # One snapshot, so that a task changing state is not missed.
            live = sum(queue.waiting + queue.scheduled + queue.pending_total + queue.running for queue in queues)
            live = live or self._retry_orders(client)
        except TqError as error:
            return str(error)
        if live < self._fewest_unfinished:
            self._fewest_unfinished, self._progress_at = live, time.monotonic()
        # After an interrupted attempt, a hook is not a task until one lease has passed.
        if not live and (documents := document_checks.without_hook(ledger.read(self._folder))):
            return f"no hook has run for the documents {sorted(documents)}"
        return f"{live} tasks unfinished; not registered: {sorted(missing)}" if missing or live else ""

    def _retry_orders(self, client: Client) -> int:
        """Retry the orders that ran out of attempts, and return how many there were."""
        retried = 0
        for task in client.list(queue=ORDERS, state="dead", limit=LISTED_MAX).tasks:
            if task.reason == "attempts":
                try:
                    client.retry(task.id)
                except InvalidState:
                    continue  # A client has cancelled it, so it is being compensated.
                retried += 1
        return retried

    def _resume(self, client: Client) -> None:
        """Resume all queues and record that in the history."""
        recorder = Recorder(self._folder, f"{self._name}-drain")
        deadline = time.monotonic() + DRAIN_SECONDS_MAX
        for queue in QUEUES:
            key = recorder.call("queue", queue=queue, paused=False)
            client.resume(queue, timeout=max(0.0, deadline - time.monotonic()))
            recorder.answered(key, index=client.last_index)

    def _history(self) -> History:
        files = sorted(self._folder.glob("*.jsonl"))
        return parse([path.read_text("utf-8", "replace").splitlines() for path in files])


def main(
    seconds: float,
    seed: int | None,
    nodes: int = 1,
    profile: str = "fast",
    *,
    on_hosts: bool = False,
    changes_members: bool = False,
    upgrade_from: str | None = None,
) -> int:
    """Run and print a summary. On a violation or a failure, keep the logs and return 1 or raise."""
    chosen = random.SystemRandom().randrange(1 << 32) if seed is None else seed
    print(f"torture: {nodes} {'node' if nodes == 1 else 'nodes'}, {seconds:g} s, seed {chosen}", flush=True)
    with Sandbox("tq-torture-") as sandbox:
        print(f"the data directories are in {sandbox.folder}", flush=True)
        log = partial(print, flush=True)
        try:
            report = torture(
                sandbox,
                seconds,
                chosen,
                log,
                nodes,
                profile,
                on_hosts=on_hosts,
                changes_members=changes_members,
                upgrade_from=upgrade_from,
            )
        except BaseException:
            print(f"failed; seed {chosen}; logs and histories are in {sandbox.keep()}", flush=True)
            raise
        print("\n".join(report.lines()), flush=True)
        if report.breaches:
            print(f"seed {chosen}; logs and histories are in {sandbox.keep()}", flush=True)
            return 1
    return 0
