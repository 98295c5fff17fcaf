"""The runner behind ``make sim``, which runs simulation scenarios with consecutive seeds for a long time.

A failure is reported with its seed, and the run continues. The exit status is 1 if any seed failed. The counts and seed
ranges are printed periodically and at the end, including after Ctrl-C or SIGTERM. Each scenario kind gets the same
amount of time and starts at the same seed, so a run that starts where another one ended repeats nothing.
"""

import argparse
import signal
import sys
import time
import traceback
from collections.abc import Callable

import attrs
import structlog

from tests.simulation.cluster import (
    broker_scenario,
    cluster_scenario,
    healthy_tasks,
    journal_power_loss,
    membership_scenario,
    node_power_loss,
    raft_scenario,
    recovery_scenario,
)
from tests.simulation.guarantees import table as guarantees
from tests.simulation.workflows import seeds as workflow_seeds

CRITICAL = 50


@attrs.define
class Kind:
    """A kind of scenario. ``play`` runs one seed and returns the number of trials, or raises on a failure."""

    name: str
    trial_name: str  # What a trial is, for the report
    play: Callable[[int], int]
    seeds: int = 0
    tries: int = 0
    seconds: float = 0.0
    failed: list[int] = attrs.field(factory=list)


def _cluster(seed: int) -> int:
    cluster_scenario.play(seed)
    return 1


def _group(seed: int) -> int:
    raft_scenario.play(seed)
    return 1


def _recovery(seed: int) -> int:
    recovery_scenario.play(seed)
    return 1


def _growth(seed: int) -> int:
    membership_scenario.grow(seed)
    return 1


def _broker(seed: int) -> int:
    broker_scenario.run_seed(seed)
    return 1


def _healthy(seed: int) -> int:
    healthy_tasks.play(seed)
    return 1


def _node(seed: int) -> int:
    return node_power_loss.at_every_step(seed, late=seed % 2 == 1)


def _journal(seed: int) -> int:
    return journal_power_loss.at_every_step(seed, late=seed % 2 == 1)


def _workflows(seed: int) -> int:
    workflow_seeds.check(seed)
    return 1


def kinds() -> list[Kind]:
    """Return the kinds that ``--kind`` can select. Each scenario's module describes its workload and its faults."""
    return [
        Kind("cluster", "three-broker scenarios", _cluster),
        Kind("group", "Raft scenarios with three to seven members", _group),
        Kind("recovery", "slow recoveries from a snapshot", _recovery),
        Kind("growth", "membership change scenarios", _growth),
        Kind("broker", "single-broker scenarios", _broker),
        Kind("healthy", "scenarios in which healthy tasks must survive", _healthy),
        Kind("guarantees", "combinations of a guarantee, an event and options", guarantees.play),
        Kind("node", "power losses of a broker", _node),
        Kind("journal", "power losses of a journal", _journal),
        Kind("workflows", "workflows with cancellations, failures and retries", _workflows),
    ]


class Runner:
    """A scheduler that shares time equally between scenario kinds.

    Args:
        seed: The first seed of each kind.
        seeds_max: The number of seeds for each kind, or None to run until ``end_s``.
        failures_max: The number of failures after which a kind is no longer run.
    """

    def __init__(
        self, chosen: list[Kind], seed: int, *, end_s: float, seeds_max: int | None, failures_max: int, every_s: float
    ) -> None:
        self.kinds = chosen
        self.seed = seed
        self.end_s = end_s
        self.seeds_max = seeds_max
        self.failures_max = failures_max
        self.every_s = every_s
        self._next_report_s = time.monotonic() + every_s

    def run(self) -> None:
        while (kind := self._next()) is not None:
            self._play(kind)
            if time.monotonic() >= self._next_report_s:
                self._next_report_s = time.monotonic() + self.every_s
                self.print_report(time.strftime("%H:%M:%S"))

    def _next(self) -> Kind | None:
        """Return the kind that has had the least time, or None if the run is finished."""
        if time.monotonic() >= self.end_s:
            return None
        remaining = [
            kind
            for kind in self.kinds
            if len(kind.failed) < self.failures_max and (self.seeds_max is None or kind.seeds < self.seeds_max)
        ]
        return min(remaining, key=lambda kind: kind.seconds, default=None)

    def _play(self, kind: Kind) -> None:
        seed = self.seed + kind.seeds
        start_s = time.monotonic()
        try:
            kind.tries += kind.play(seed)
        except Exception:  # noqa: BLE001  # - any exception is a finding
            kind.failed.append(seed)
            print(traceback.format_exc())
            print(f"FAILED {kind.name} seed {seed}: make sim KIND={kind.name} SEED={seed} RUNS=1", flush=True)
        kind.seeds += 1
        kind.seconds += time.monotonic() - start_s

    def print_report(self, title: str) -> None:
        print(title)
        for kind in self.kinds:
            if not kind.seeds:
                continue
            last = self.seed + kind.seeds - 1
            rate = kind.tries / max(kind.seconds, 0.001) * 60
            failed = f"; {len(kind.failed)} FAILED: {kind.failed}" if kind.failed else ""
            print(
                f"  {kind.name:8} {kind.tries} {kind.trial_name}, {rate:.0f} a minute, "
                f"seeds {self.seed} to {last}{failed}"
            )
        sys.stdout.flush()


def main(arguments: list[str] | None = None) -> int:
    names = [kind.name for kind in kinds()]
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.cluster", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, help="total run time")
    parser.add_argument("--seed", type=int, help="first seed (default: derived from the current time)")
    parser.add_argument("--runs", type=int, help="number of seeds for each kind, instead of --minutes")
    parser.add_argument("--kind", action="append", choices=names, help="run only this kind (repeatable)")
    parser.add_argument("--failures", type=int, default=20, help="stop running a kind after this many failures")
    parser.add_argument("--every", type=float, default=60.0, help="seconds between progress reports")
    options = parser.parse_args(arguments)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(CRITICAL))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    seed = int(time.time()) * 100_000 if options.seed is None else options.seed
    end_s = time.monotonic() + options.minutes * 60 if options.runs is None else float("inf")
    chosen = [kind for kind in kinds() if not options.kind or kind.name in options.kind]
    runner = Runner(
        chosen, seed, end_s=end_s, seeds_max=options.runs, failures_max=options.failures, every_s=options.every
    )
    print(f"from seed {seed}", flush=True)
    try:
        runner.run()
    except KeyboardInterrupt:
        print("stopped")
    runner.print_report("in all")
    return 1 if any(kind.failed for kind in chosen) else 0


if __name__ == "__main__":
    sys.exit(main())
