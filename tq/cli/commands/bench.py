"""``tq bench``: benchmark tq on this machine."""

import typer

from tq import portability
lazy from tq.bench.run import main


def run(context: typer.Context) -> None:
    """Run the benchmark on this machine and compare the results with the performance targets.

    Run tq bench --help to list the scenarios and options.

    Example: tq bench S1 S2
    """
    portability.require_unix("`tq bench`")

    raise typer.Exit(main(list(context.args)))
