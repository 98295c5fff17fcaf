"""What all commands share: the options, the exit codes, and how an error is told.

Standard output carries the answer alone, so that ``--output json`` can be piped; messages, progress and errors go
to standard error. Modules behind a command are imported inside of it: ``tq --help`` loads none of them.
"""

from __future__ import annotations

import enum
import functools
import inspect
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn, TypeVar, get_type_hints

import attrs
import typer

from tq import errors
from tq.cli import times
from tq.cli.console import close_output, print_message, sanitize

if TYPE_CHECKING:
    from tq.client.sync_client import Client

T = TypeVar("T")

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 3
EXIT_DENIED = 4
EXIT_INTERRUPTED = 130

CONNECT_TIMEOUT_S = 3.0
"""So long a command looks for a broker before it says that there is none."""


WATCH_SECONDS = 1.0
WATCH_SECONDS_MIN = 0.2


class Format(enum.StrEnum):
    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


def _parse_brokers(text: str) -> str:
    """With commas, however they were parted."""
    for scheme in re.findall(r"(\w+)://", text):
        if scheme not in ("tq", "tqs"):
            raise typer.BadParameter(
                f"{text!r} has the unsupported scheme {scheme}://. Use HOST:PORT, or tqs://HOST:PORT for TLS"
            )
    return ",".join(re.split(r"[\s,;]+", text.strip(" \t\r\n,;")))


Brokers = Annotated[
    str | None,
    typer.Option(
        "--brokers",
        envvar="TQ_BROKERS",
        parser=_parse_brokers,
        metavar="HOST:PORT,...",
        help="Comma-separated broker addresses. Use tqs://HOST:PORT for TLS. [default: 127.0.0.1:7379]",
    ),
]


@attrs.frozen
class AccessOptions:
    """Behind ``--brokers``, wherever that is. An attribute is an option."""

    api_key_file: Annotated[
        Path | None,
        typer.Option(
            "--api-key-file",
            metavar="FILE",
            resolve_path=True,
            help="File that contains the API key to authenticate with. [env var: TQ_API_KEY_FILE]",
        ),
    ] = None
    api_key: Annotated[
        str | None,
        typer.Option(
            "--api-key",
            metavar="KEY",
            hidden=True,
            help="API key to authenticate with. Other users can see it in the process list.",
        ),
    ] = None
    ca_file: Annotated[
        Path | None,
        typer.Option(
            "--ca-file",
            metavar="FILE",
            resolve_path=True,
            help="CA certificate used to verify the brokers' TLS certificates. [env var: TQ_CA_FILE]",
        ),
    ] = None
    insecure: Annotated[
        bool | None,
        typer.Option(
            "--insecure",
            help="Allow sending the API key to a remote broker without TLS. Anyone on the network path can read "
            "the key.",
        ),
    ] = None


def _parse_format(text: str) -> Format:
    try:
        return Format(text.strip().lower())
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not an output format. Use table, json or yaml") from None


Output = Annotated[
    Format,
    typer.Option(
        "--output",
        "-o",
        parser=_parse_format,
        metavar="table|json|yaml",
        help="Output format.",
        autocompletion=lambda incomplete: [form.value for form in Format if form.value.startswith(incomplete)],
    ),
]
Verbose = Annotated[bool, typer.Option("--verbose", "-v", help="Print more details on standard error.")]


def _parse_timeout(text: str) -> float:
    found = times.parse_duration("--timeout", str(text)) or 0.0
    if found < TIMEOUT_SECONDS_MIN:
        raise typer.BadParameter(f"{text!r} is too short. The minimum is {TIMEOUT_SECONDS_MIN:g}s")
    return found


TIMEOUT_SECONDS_MIN = 0.1
Timeout = Annotated[
    float,
    typer.Option(
        "--timeout",
        parser=_parse_timeout,
        metavar="DURATION",
        help="Timeout for each request to a broker. [default: 30s]",
        show_default=False,
    ),
]


@attrs.frozen
class CommonOptions:
    """What each command that asks a broker may be told, as it was typed. An attribute is an option."""

    brokers: Brokers = None
    output: Output = Format.TABLE
    verbose: Verbose = False
    timeout: Timeout = 30.0


DEFAULT_OPTIONS = CommonOptions()

Watch = Annotated[bool, typer.Option("--watch", "-w", help="Refresh the output until you press Ctrl-C.")]
Every = Annotated[
    str | None,
    typer.Option(
        "--every", metavar="DURATION", help="Refresh interval, such as 5s or 1m. Implies --watch. [default: 1s]"
    ),
]
Wide = Annotated[
    bool, typer.Option("--wide", help="Show all columns at full width. Has no effect on piped, JSON or YAML output.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what the command would do, without changing anything.")]


def new_client(brokers: str | None, timeout: float, **access: Any) -> Client:
    from tq.client.sync_client import Client

    return Client(
        brokers, timeout=timeout, reach=min(CONNECT_TIMEOUT_S, timeout), name=f"tq-cli/{os.getpid()}", **access
    )


def _now() -> float:
    from tq.system import RealClock

    return RealClock().wall_ms() / 1000


def _run_shell(command: str) -> int:
    """The exit code. What it prints is no answer of ours, so it goes to standard error."""
    with subprocess.Popen(command, shell=True, stdout=2) as process:
        return process.wait()


@attrs.define
class CliEnv:
    """What a command gets from outside, so that tests can play it."""

    client_factory: Callable[..., Any] = new_client
    is_terminal: Callable[[], bool] = lambda: sys.stdout.isatty()
    is_interactive: Callable[[], bool] = lambda: sys.stdin.isatty()
    sleep: Callable[[float], object] = threading.Event().wait
    """Let so many seconds pass: for ``--watch``."""
    now: Callable[[], float] = _now
    """Epoch seconds."""
    terminal_size: Callable[[], tuple[int, int]] = shutil.get_terminal_size
    """Columns and lines of the terminal."""
    environ: Mapping[str, str] = os.environ
    run_shell: Callable[[str], int] = _run_shell
    """Run a command of the user to its end."""
    verbose: bool = False
    access: dict[str, Any] = attrs.field(factory=dict, repr=False)
    """What was typed of how to reach the brokers: arguments of a client."""

    def has_colour(self) -> bool:
        """Colour is for terminals that have it, and for people who want it (https://no-color.org)."""
        return self.can_redraw() and not self.environ.get("NO_COLOR")

    def can_redraw(self) -> bool:
        """A terminal that can be drawn anew, and not one line below the other only."""
        return self.is_terminal() and self.environ.get("TERM") != "dumb"


def get_env(context: typer.Context) -> CliEnv:
    found = context.find_root().obj
    assert isinstance(found, CliEnv)
    return found


def is_on_command_line(context: typer.Context, option: str) -> bool:
    """On the command line itself, not by the environment or a default."""
    source = context.get_parameter_source(option)
    return source is not None and source.name == "COMMANDLINE"


def should_list(context: typer.Context) -> bool:
    """A noun alone lists. Behind a verb its own options stand, so one before it
    would be lost: that raises BadParameter."""
    verb = context.invoked_subcommand
    if verb is None:
        return True
    for name in context.params:
        if is_on_command_line(context, name):
            program = f"tq {context.info_name} {verb}"
            raise typer.BadParameter(
                f"this option must come after the subcommand {verb!r}. See `{program} --help`",
                param_hint=f"--{name.strip('_').replace('_', '-')}",
            )
    return False


def connect(context: typer.Context, common: CommonOptions) -> Any:
    """A client for this command; use it as a context manager."""
    here = get_env(context)
    here.verbose = common.verbose
    return here.client_factory(common.brokers, common.timeout, **here.access)


def fail(text: str, code: int = EXIT_FAILED) -> NoReturn:
    print_message(f"tq: {text}")
    raise typer.Exit(code)


def confirm(context: typer.Context, yes: bool, question: str) -> None:
    """Ask before what cannot be undone; without a terminal, ``--yes`` must say it."""
    if yes:
        return
    if not get_env(context).is_interactive():
        way_to_look = ", or preview the change with --dry-run" if "dry_run" in context.params else ""
        fail(f"{question} Cannot prompt without a terminal. Confirm with --yes{way_to_look}.", EXIT_USAGE)
    try:
        is_meant = typer.confirm(sanitize(question), err=True)
    except typer.Abort:  # Ctrl-C, or the end of the input
        print_message("")
        fail("aborted. Nothing was changed", EXIT_INTERRUPTED)
    if not is_meant:
        fail("aborted. Nothing was changed")


def build_parameters(record: type[Any]) -> list[inspect.Parameter]:
    """An option for each attribute."""
    hints = get_type_hints(record, include_extras=True)
    return [
        inspect.Parameter(
            field.name, inspect.Parameter.KEYWORD_ONLY, default=field.default, annotation=hints[field.name]
        )
        for field in attrs.fields(record)
    ]


_COMMON_PARAMETERS = build_parameters(CommonOptions)
_ACCESS_PARAMETERS = build_parameters(AccessOptions)


def reports_errors(command: Callable[..., T]) -> Callable[..., T]:
    """Errors of the product become a message that says what to do next, and an exit code. In place of its parameter
    ``common``, the command gets the options of ``Common``."""
    signature = inspect.signature(command, eval_str=True)
    has_common = "common" in signature.parameters

    @functools.wraps(command)
    def run(**typed: Any) -> T:
        typed = {name: _normalize_text(name, value) for name, value in typed.items()}
        _extract_access_options(typed)
        given = dict(typed)
        if has_common:
            given["common"] = CommonOptions(**{option.name: given.pop(option.name) for option in _COMMON_PARAMETERS})
        try:
            return command(**given)
        except errors.TqError as error:
            print_message(f"tq: {format_error(error, typed)}")
            raise typer.Exit(EXIT_USAGE if _find_rejected_parameter(error, typed) else get_exit_code(error)) from error
        except KeyboardInterrupt:
            raise typer.Exit(EXIT_INTERRUPTED) from None
        except BrokenPipeError:
            close_output()  # whoever reads us has enough (``| head``)
            raise typer.Exit(EXIT_OK) from None

    parameters: list[inspect.Parameter] = []
    for parameter in signature.parameters.values():
        own = parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)
        for option in _COMMON_PARAMETERS if parameter.name == "common" else [own]:
            parameters += [option, *_ACCESS_PARAMETERS] if option.name == "brokers" else [option]
    run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return run


def _extract_access_options(typed: dict[str, Any]) -> None:
    """Keep it for ``connect``."""
    found = AccessOptions(**{option.name: typed.pop(option.name, None) for option in _ACCESS_PARAMETERS})
    if found.api_key is not None:
        print_message(
            "tq: other users of this machine can see the value of --api-key in the process list. Use --api-key-file "
            "or TQ_API_KEY_FILE instead"
        )
    context = typed.get("context")
    if context is not None:
        get_env(context).access = omit_none(
            api_key=found.api_key or found.api_key_file, ca_file=found.ca_file, insecure=found.insecure
        )


STRIPPED_PARAMETERS = ("type", "queue", "tag", "worker", "node", "error")
"""Parameters that have no white space at their ends: it was copied along."""
BINARY_PARAMETERS = ("payload", "data_dir", "database")
"""Parameters that may be bytes which are no text. So may all that are a Path."""


def _normalize_text(name: str, value: Any) -> Any:
    """A shell may hand over any bytes; names, ids and the like are text. Raises BadParameter."""
    if isinstance(value, list):
        return [_normalize_text(name, item) for item in value]
    if isinstance(value, str) and name in STRIPPED_PARAMETERS:
        value = value.strip()
    if (
        name in BINARY_PARAMETERS
        or not isinstance(value, str)
        or not any("\ud800" <= mark <= "\udfff" for mark in value)
    ):
        return value
    typed = os.fsencode(value)
    try:
        return typed.decode()  # as it was meant, in a locale that knows ASCII alone
    except UnicodeDecodeError:
        shown = typed.decode("utf-8", "backslashreplace")
        raise typer.BadParameter(f"{name.replace('_', '-')} '{shown}' is not valid UTF-8") from None


def get_exit_code(error: errors.TqError) -> int:
    if isinstance(error, (errors.BrokerUnavailable, errors.NotLeader)):
        return EXIT_UNREACHABLE
    if isinstance(error, (errors.Unauthenticated, errors.PermissionDenied)):
        return EXIT_DENIED
    if isinstance(error, errors.ConfigError) or error.detail.get("field") in ("brokers", "api_key", "tls"):
        return EXIT_USAGE
    return EXIT_FAILED


_HEX_ID = re.compile(r"\b([0-9a-f]{8})([0-9a-f]{4})([0-9a-f]{4})([0-9a-f]{4})([0-9a-f]{12})\b")
"""As brokers write it into their messages; here it is printed as everywhere else."""


def hyphenate_ids(text: str) -> str:
    return _HEX_ID.sub(r"\1-\2-\3-\4-\5", text)


_INTEGER = re.compile(r"(a whole number|an integer) ")
FIELD_PARAMETERS = {
    "timeout": "attempt_timeout", "retry.max_attempts": "max_attempts", "unique.key": "unique", "tags": "tag", "headers": "header",
    "filter.id_prefix": "id", "finished_keep": "keep_finished", "dead_keep": "keep_dead", "to": "node",
    "created_since": "since", "created_until": "until", "ended_until": "older_than",
}  # fmt: skip
"""Field of a request -> what was typed for it, where that has another name."""


def _find_rejected_parameter(error: errors.TqError, typed: Mapping[str, Any]) -> str:
    """The parameter that a refused field comes from; empty: none."""
    field = str(error.detail.get("field")).removesuffix("_ms")
    name = FIELD_PARAMETERS.get(field, field.rpartition(".")[2])
    return name if isinstance(error, errors.InvalidRequest) and typed.get(name) is not None else ""


def _format_rejection(error: errors.InvalidRequest, typed: Mapping[str, Any]) -> str:
    """A refused field as the option that it came from."""
    name, bound = _find_rejected_parameter(error, typed), str(error.detail.get("bound"))
    if not name:
        return error.message
    given = typed[name]
    if str(error.detail["field"]).endswith("_ms"):
        bound = re.sub(r"\d+", lambda found: times.format_duration(int(found[0]) / 1000), _INTEGER.sub("", bound))
    if "uuid.UUID" in bound:
        bound = "must be a UUID, such as the output of `uuidgen`"
    value = str(error.detail.get("value")) if isinstance(given, list) else repr(given)
    return f"invalid {_get_parameter_label(name, typed)} {value}: {bound.replace(' .. ', ' to ')}"


def _get_parameter_label(name: str, typed: Mapping[str, Any]) -> str:
    """Return a parameter's name as the usage line shows it: ``NAME`` for an argument, ``--name`` for an option."""
    context = typed.get("context")
    for param in () if context is None else context.command.params:
        if param.name == name and param.param_type_name == "argument":
            return str(param.metavar)
    return f"--{name.replace('_', '-')}"


def format_error(error: errors.TqError, typed: Mapping[str, Any] | None = None) -> str:
    """The message, and what to do next where we know it. typed: what the command was given, by parameter."""
    text = hyphenate_ids(
        _format_rejection(error, typed or {}) if isinstance(error, errors.InvalidRequest) else error.message
    )
    if isinstance(error, errors.BatchRefused):
        text += "".join(f"\n  {item.id} {item.outcome}" for item in error.items[:10])
    if isinstance(error, errors.BrokerUnavailable) and not error.detail.get("sent"):
        if not error.detail.get("is_answered"):
            text += "\nStart a broker with `tq dev` for development, or with `tq broker --config FILE`."
        text += "\nTo connect to another address, pass --brokers HOST:PORT or set TQ_BROKERS."
    elif isinstance(error, (errors.BrokerUnavailable, errors.NotLeader)):
        text += "\nRun `tq cluster-status` to see the leader and any unreachable nodes."
    elif isinstance(error, errors.Unauthenticated):
        text += "\nTo authenticate, pass --api-key-file FILE or set TQ_API_KEY_FILE."
    elif isinstance(error, errors.NotFound) and error.detail.get("purged"):
        text += "\nThe cluster keeps only the ID of a purged task."
    elif isinstance(error, errors.WaitTimeout):
        text += "\nCheck the task with `tq status ID` or `tq explain ID`."
    elif error.retry_after is not None:
        text += f"\nTry again in {error.retry_after:g} s."
    return text


def parse_watch_interval(watch: bool, every: str | None) -> float | None:
    """How often to look; None: once. ``--every`` alone is a wish to watch, too."""
    if every is None:
        return WATCH_SECONDS if watch else None
    found = times.parse_duration("--every", every)
    if found is None or found < WATCH_SECONDS_MIN:
        raise typer.BadParameter(f"{every!r} is too short. The minimum is {WATCH_SECONDS_MIN:g}s", param_hint="--every")
    return found


def omit_none(**values: Any) -> dict[str, Any]:
    """Only those that were given."""
    return {name: value for name, value in values.items() if value is not None}
