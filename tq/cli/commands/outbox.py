"""``tq outbox``: relay tasks from a database's outbox table to the brokers."""

from typing import Annotated

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, Yes, confirm, connect
from tq.cli.console import echo
from tq.cli.options import shared
from tq.cli.output import render
from tq.errors import ConfigError
lazy from tq.contrib.outbox import Relay, admin, create_tables
lazy from tq.contrib.outbox.tables import open_database, redact_url


def outbox(
    context: typer.Context,
    database: Annotated[
        str,
        typer.Argument(
            envvar="DATABASE_URL",
            metavar="DATABASE",
            help="Database URL: postgresql://USER@HOST/NAME or sqlite:///FILE.",
        ),
    ],
    create: Annotated[bool, typer.Option("--create", help="Create the outbox tables and exit.")] = False,
    once: Annotated[
        bool, typer.Option("--once", help="Send the tasks that are currently in the outbox and exit.")
    ] = False,
    status: Annotated[
        bool, typer.Option("--status", help="Show unsent tasks and tasks that the broker rejected, and exit.")
    ] = False,
    retry: Annotated[
        str | None,
        typer.Option(
            "--retry", metavar="ROW|all", help="Mark one rejected row, or all of them, to be sent again, and exit."
        ),
    ] = None,
    drop: Annotated[
        str | None, typer.Option("--drop", metavar="ROW|all", help="Delete one rejected row, or all of them, and exit.")
    ] = None,
    adopt: Annotated[
        bool,
        typer.Option(
            "--adopt", help="Let this cluster take over the rows of the cluster that had its addresses, and exit."
        ),
    ] = False,
    yes: Yes = False,
    log_level: shared.LogLevel = "info",
    log_format: shared.LogFormat = "text",
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Relay tasks from a database's transactional outbox table to the brokers.

    The relay runs until it receives SIGTERM or you press Ctrl-C.

    Example: tq outbox postgresql://shop@db/shop

    Example: tq outbox sqlite:///shop.db --status
    """
    if context.args:
        raise ConfigError("too many arguments: DATABASE must be one argument, such as postgresql://USER@HOST/NAME")
    retry_row, drop_row = admin.parse_row_option("--retry", retry), admin.parse_row_option("--drop", drop)
    actions = {"--create": create, "--once": once, "--status": status, "--adopt": adopt}
    admin.check_options(actions | {"--retry": retry is not None, "--drop": drop is not None}, log_level, log_format)
    opened_database = open_database(database)
    if create:
        create_tables(database)
        echo(f"the outbox tables are ready in {redact_url(database)}")
    elif status:
        report = admin.read_status(opened_database)
        if common.output is Format.TABLE:
            echo(report.format())
        else:
            render.print_document(render.to_json(report), common.output)
    elif retry_row is not None:
        echo(f"rows queued for sending: {admin.retry(opened_database, retry_row)}")
    elif drop_row is not None:
        rows_description = "all rejected rows" if drop_row == admin.ALL else f"row {drop_row}"
        confirm(context, yes, f"Delete {rows_description}? The tasks will never run.")
        echo(f"rows deleted: {admin.drop(opened_database, drop_row)}")
    elif adopt:
        with connect(context, common) as client:
            echo(admin.adopt(opened_database, client))
    else:
        with connect(context, common) as client:
            relay = Relay(opened_database, client)
            if once:
                relay.send()
            else:
                admin.serve(relay, log_level, log_format)
