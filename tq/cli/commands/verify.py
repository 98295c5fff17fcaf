"""``tq verify``: check tq's guarantees on simulated clusters with random faults."""

import itertools
from collections.abc import Iterator
from typing import Annotated

import typer

from tq.cli import times
from tq.cli.base import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE, CliEnv, Format, Output, fail, get_env
from tq.cli.console import echo, print_message
from tq.cli.numbers import check_cluster_size, make_integer_parser
from tq.cli.output import render
from tq.util.quantities import pluralize
lazy from tq.observability import log_setup
lazy from tq.sim.verify import CHECKS, Tally, verify
lazy from tq.system import Clock, RealClock

RUNS_DEFAULT = 20
CLUSTER_SIZES = (3, 5, 7)


def run(
    context: typer.Context,
    seed: Annotated[
        int | None,
        typer.Option(
            "--seed",
            metavar="N",
            parser=make_integer_parser(),
            help="Random seed of the first simulation run. [default: the current time]",
        ),
    ] = None,
    runs: Annotated[
        int | None,
        typer.Option(
            "--runs",
            metavar="N",
            parser=make_integer_parser(1),
            help=f"Number of simulation runs, with consecutive seeds. [default: {RUNS_DEFAULT}]",
        ),
    ] = None,
    minutes: Annotated[
        float | None,
        typer.Option(
            "--minutes",
            metavar="M",
            min=0.01,
            help="Keep running simulations for M minutes, instead of a fixed number of runs.",
        ),
    ] = None,
    nodes: Annotated[
        int,
        typer.Option(
            "--nodes",
            metavar="N",
            parser=make_integer_parser(),
            help="Number of nodes in each simulated cluster: 3, 5 or 7.",
        ),
    ] = 3,
    output: Output = Format.TABLE,
) -> None:
    """Simulate clusters under random faults, and check that tq keeps its guarantees.

    The faults include power loss, killed and paused processes, network partitions and delays, lost messages, full and
    failing disks, and clock skew. Each run takes a few seconds and can be reproduced exactly from its seed.

    If a guarantee is violated, the exit code is 1 and the last line of output shows the command that reproduces the
    run.

    Example: tq verify --runs 100

    Example: tq verify --seed 4711 --runs 1 --nodes 5
    """
    if not __debug__:
        fail(
            "`tq verify` relies on Python assertions, which are disabled. Run it without -O and without PYTHONOPTIMIZE",
            EXIT_USAGE,
        )
    check_cluster_size(nodes, CLUSTER_SIZES)
    if runs is not None and minutes is not None:
        raise typer.BadParameter("--runs and --minutes cannot be combined")

    log_setup.silence()
    clock = RealClock()
    tally = Tally(clock.wall_ms() if seed is None else seed, nodes)
    seeds = _iter_seeds(tally.first_seed, runs, minutes, clock)
    code = 0
    progress = _Progress(get_env(context))
    try:
        verify(seeds, tally, clock, progress)
    except KeyboardInterrupt:
        code = EXIT_INTERRUPTED
    progress.end()
    if output is Format.TABLE:
        _print_report(get_env(context), tally)
    else:
        render.print_document(tally.as_document(), output)
    raise typer.Exit(code if tally.failure is None else EXIT_FAILED)


def _iter_seeds(first: int, runs: int | None, minutes: float | None, clock: Clock) -> Iterator[int]:
    """Yield consecutive seeds, for a number of runs or until ``minutes`` have passed. At least one is yielded."""
    if minutes is None:
        yield from range(first, first + (runs or RUNS_DEFAULT))
        return
    end_ms = clock.monotonic_ms() + round(minutes * 60_000)
    for seed in itertools.count(first):
        if clock.monotonic_ms() >= end_ms and seed > first:
            return
        yield seed


class _Progress:
    """A progress line that is updated after each run, if the output is a terminal."""

    def __init__(self, env: CliEnv) -> None:
        self._is_terminal = env.is_terminal()
        self._is_drawn = False

    def __call__(self, tally: Tally) -> None:
        if self._is_terminal:
            self._is_drawn = True
            echo(
                f"\r{tally.runs} runs, {tally.tasks:,} tasks, {sum(tally.faults.values()):,} faults",
                nl=False,
                err=True,
                raw=True,
            )

    def end(self) -> None:
        """End the progress line with a newline, if one was drawn."""
        if self._is_drawn:
            print_message("")


def _print_report(env: CliEnv, tally: Tally) -> None:

    last_seed = tally.first_seed + max(0, tally.runs - 1)
    clusters = f"{pluralize(tally.runs, 'cluster')} of {tally.nodes} nodes"
    duration = (
        f"{times.format_duration(tally.wall_ms / 1000)} ({times.format_duration(tally.simulated_ms / 1000)} of "
        "simulated time)"
    )
    _print_row(env, "runs", f"{clusters}, seeds {tally.first_seed} to {last_seed}, in {duration}")
    _print_row(
        env, "work", f"{tally.tasks:,} tasks submitted, {tally.answers:,} responses, {tally.events:,} events received"
    )
    _print_row(env, "faults", tally.describe_faults() or "none")
    _print_row(env, "recovery", f"{tally.leaders:,} leaders elected, {tally.snapshots:,} snapshots installed")
    for index, check in enumerate(CHECKS):
        _print_row(env, "" if index else "checked", check)
    failure = tally.failure
    if failure is None:
        _print_row(env, "verdict", f"{render.colourize(env, 'passed', 'green', bold=True)}: no guarantee was violated")
        _print_row(env, "repeat", tally.repeat)
        return
    _print_row(env, "verdict", f"{render.colourize(env, 'FAILED', 'red', bold=True)} with seed {failure.seed}:")
    for line in f"{failure.message}\n{failure.log}".splitlines():
        _print_row(env, "", line)
    _print_row(env, "repeat", failure.repeat)


TITLE_CELLS = 10


def _print_row(env: CliEnv, title: str, text: str) -> None:
    render.print_wrapped(env, f"{title:<{TITLE_CELLS}}{text}", TITLE_CELLS)
