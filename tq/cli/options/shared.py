"""Options that several commands declare identically."""

import re
from pathlib import Path
from typing import Annotated

import typer

from tq import limits
from tq.cli.numbers import make_integer_parser
from tq.cli.options import completion


def _reject_module(value: str | None) -> str | None:
    """Explain that ``--outbox``, whose value is optional, has consumed the module that follows it."""
    if value and re.fullmatch(r"[\w./-]+(:\w+)?", value):
        raise typer.BadParameter(
            f"{value!r} is not a database address, such as postgresql://USER@HOST/NAME or sqlite:///FILE. If it is "
            f"your module, put it before the option: `{value} --outbox`."
        )
    return value


ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="Broker configuration file (TOML). Without it, settings come from environment variables and defaults.",
        autocompletion=completion.complete_files,
    ),
]
LogLevel = Annotated[
    str,
    typer.Option(
        "--log-level",
        metavar="LEVEL",
        help="Minimum log level: debug, info, warning or error.",
        autocompletion=completion.LOG_LEVELS,
    ),
]
LogFormat = Annotated[
    str, typer.Option("--log-format", metavar="text|json", help="Log format.", autocompletion=completion.LOG_FORMATS)
]
Concurrency = Annotated[
    int,
    typer.Option(
        "--concurrency",
        "-c",
        metavar="N",
        parser=make_integer_parser(1, limits.SESSION_TASKS_MAX),
        help="Maximum number of tasks that the worker runs concurrently.",
    ),
]
WorkerQueues = Annotated[
    str | None,
    typer.Option(
        "--queues",
        "-q",
        metavar="A,B",
        help="Comma-separated queues to take tasks from, in order of preference. [default: the queues of the app's "
        "tasks]",
        autocompletion=completion.make_completer(completion.list_queues, is_list=True),
    ),
]
TaskType = Annotated[
    str,
    typer.Option(
        "--type",
        "-t",
        metavar="TYPE",
        help="Task type: the name under which workers registered the task.",
        autocompletion=completion.make_completer(completion.list_types),
    ),
]
TaskPayload = Annotated[
    str,
    typer.Option(
        "--payload",
        "-p",
        metavar="TEXT|@FILE|-",
        help="Task payload. For an @app.task function, pass its arguments as a JSON object. Use @FILE to read a file, "
        "or - for standard input.",
    ),
]
RelayedOutbox = Annotated[
    str | None,
    typer.Option(
        "--outbox",
        metavar="[DATABASE]",
        help="Also relay the tasks in this database's outbox: postgresql://USER@HOST/NAME or sqlite:///FILE. Without "
        "a value, use a Django project's TQ_OUTBOX database, or else DATABASE_URL.",
        callback=_reject_module,
    ),
]
InspectedOutbox = Annotated[
    str | None,
    typer.Option(
        "--outbox",
        metavar="[DATABASE]",
        help="Also look into this database's outbox: postgresql://USER@HOST/NAME or sqlite:///FILE. Without a value, "
        "use DATABASE_URL.",
    ),
]
ContentType = Annotated[
    str | None,
    typer.Option(
        "--content-type", metavar="TYPE/SUBTYPE", help="Media type of the payload. Set it for one that is not JSON."
    ),
]
