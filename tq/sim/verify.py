"""The implementation of ``tq verify``, which runs and checks randomized fault scenarios on the installed code.

A scenario (see ``scenario.py``) runs complete brokers on simulated disks, clocks and networks, with clients and workers
that misbehave. The same seed and tq version always produce the same run, so each failure is reported with its seed.
docs/internals/testing.md describes what is and is not simulated.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

import attrs

from tq.errors import TqError
from tq.sim.faults import FAULT_LABELS
from tq.sim.scenario import Scenario, play
from tq.system import Clock

CHECKS: Final = (
    "each term has at most one leader; all nodes commit the same entries, and only after a quorum has synced them",
    "every node derives the same responses, events and state from each entry, and so does a replay of the log",
    "no accepted task is lost; only submitted tasks run; every task finishes once the faults stop",
    "each task has one recorded outcome, with the fencing token that reported it; stale outcomes are rejected",
    "fencing tokens are unique and increase; a handler runs at most once per token",
    "within a queue and task type, tasks start by priority and then in FIFO order; no task starts before it is due",
    "a paused queue starts no tasks, and a full queue accepts none",
    "a schedule creates one task for each scheduled time; a task receives exactly the results of its inputs",
    "reads match the log and never go back in time; a linearizable read is never stale",
    "every request that a node reads gets exactly one response; events arrive in order, and gaps are reported",
)
"""The guarantees that each run checks, as shown in the report."""

RunScenario = Callable[[int, int], Scenario]
"""A function that runs and checks a scenario, given its seed and node count."""


@attrs.frozen
class Failure:
    """A run that violated a guarantee. ``log`` lists the faults that preceded the violation."""

    seed: int
    nodes: int
    message: str
    log: str

    @property
    def repeat(self) -> str:
        """The command that reproduces the failure."""
        return repeat_command(self.seed, 1, self.nodes)


@attrs.define
class Tally:
    """The cumulative statistics of the runs so far."""

    first_seed: int
    nodes: int
    runs: int = 0
    tasks: int = 0
    answers: int = 0
    events: int = 0
    leaders: int = 0
    snapshots: int = 0
    simulated_ms: int = 0
    wall_ms: int = 0
    faults: Counter[str] = attrs.field(factory=Counter)
    failure: Failure | None = None

    def add(self, scenario: Scenario) -> None:
        """Add a finished run's counts of tasks, responses, events, leaders, installed snapshots, time and faults."""
        self.tasks += len(scenario.workload.ids)
        self.answers += sum(actor.reply_count for actor in scenario.actors)
        self.events += scenario.listener.events
        self.leaders += len(scenario.cluster.leaders.by_term)
        self.snapshots += scenario.cluster.installations
        self.simulated_ms += scenario.cluster.now_ms
        self.faults += scenario.faults.counts

    @property
    def repeat(self) -> str:
        """The command that reproduces all runs so far."""
        return repeat_command(self.first_seed, self.runs, self.nodes)

    def describe_faults(self) -> str:
        """Return the number of faults of each kind as human-readable text, most frequent first."""
        return ", ".join(f"{count} {FAULT_LABELS.get(kind, kind)}" for kind, count in self.faults.most_common())

    def as_document(self) -> dict[str, Any]:
        """Return the report as plain values, for JSON and YAML output."""
        failure = self.failure
        return {
            "verdict": "kept" if failure is None else "broken",
            "nodes": self.nodes,
            "seeds": {"first": self.first_seed, "runs": self.runs},
            "wall_s": self.wall_ms / 1000,
            "simulated_s": self.simulated_ms / 1000,
            "tasks": self.tasks,
            # The number of responses that the simulated clients and workers received.
            "answers": self.answers,
            "events": self.events,
            "leaders": self.leaders,
            "snapshots": self.snapshots,
            "faults": dict(sorted(self.faults.items())),
            "checks": list(CHECKS),
            "failure": None if failure is None else {**attrs.asdict(failure), "repeat": failure.repeat},
            "repeat": self.repeat,
        }


def repeat_command(seed: int, runs: int, nodes: int) -> str:
    """Return the command that reproduces the given runs."""
    return f"tq verify --seed {seed} --runs {runs} --nodes {nodes}"


def verify(
    seeds: Iterable[int],
    tally: Tally,
    clock: Clock,
    on_progress: Callable[[Tally], None],
    play_one: RunScenario = lambda seed, nodes: play(seed, size=nodes),
) -> None:
    """Run a scenario for each seed until one fails. ``tally`` is updated and ``on_progress`` is called after each run.

    Violations are stored in ``tally.failure``. Unexpected exceptions indicate a bug in the broker or the simulator, and
    propagate with a note that gives the seed.
    """
    start_ms = clock.monotonic_ms()
    for seed in seeds:
        try:
            tally.add(play_one(seed, tally.nodes))
        except (AssertionError, TqError) as error:
            tally.failure = Failure(
                seed, tally.nodes, _describe_error(error), "\n".join(getattr(error, "__notes__", ()))
            )
        except BaseException as error:
            error.add_note(f"in the run with seed {seed}. Reproduce it with: {repeat_command(seed, 1, tally.nodes)}")
            raise
        tally.runs += 1
        tally.wall_ms = clock.monotonic_ms() - start_ms
        on_progress(tally)
        if tally.failure is not None:
            return


def _describe_error(error: BaseException) -> str:
    text = str(error) or "a broker invariant was violated"
    return text if isinstance(error, AssertionError) else f"{type(error).__name__}: {text}"
