"""``tq bench``: benchmark tq on this machine."""

import typer

from tq import portability
from tq.cli.base import reports_errors
lazy from tq.bench.run import main


def register(app: typer.Typer) -> None:
    app.command(
        "bench",
        add_help_option=False,  # The benchmark's own argument parser handles --help.
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )(run)


@reports_errors
def run(context: typer.Context) -> None:
    """Run the benchmark on this machine and compare the results with the performance targets.

    Run tq bench --help to list the scenarios and options.

    Example: tq bench S1 S2
    """
    portability.require_unix("`tq bench`")

    raise typer.Exit(main(list(context.args)))
