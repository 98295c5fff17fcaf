"""Selects tasks by ID or by filter options, for ``tq list``, ``retry``, ``purge`` and ``cancel``.

A task must match all given options. ``--state`` can be repeated and also accepts state groups. Options about the finish
time (``--ended-since``, ``--older-than``) match only finished tasks.
"""

import functools
import inspect
import re
from collections.abc import Callable
from typing import Annotated, Any

import attrs
import typer

from tq.cli import times
from tq.cli.base import CliEnv, build_parameters, fail
from tq.cli.console import print_message
from tq.cli.numbers import make_integer_parser
from tq.cli.options import completion
from tq.errors import NotFound
from tq.model.enums import KEY_STATUSES, STATE_GROUPS, STATE_NAMES
lazy from tq.client.sync_client import Client

ID_DIGITS = 32
PREFIX_DIGITS_MIN = 4
PREFIX = re.compile(rf"[0-9a-f]{{{PREFIX_DIGITS_MIN},}}")
AMBIGUOUS_SHOWN_MAX = 5
STATES_AND_GROUPS = (*STATE_NAMES, *STATE_GROUPS)


def _complete_state(prefix: str) -> list[str]:
    return [name for name in STATES_AND_GROUPS if name.startswith(prefix)]


Ids = Annotated[list[str], typer.Argument(metavar="ID", help="Task IDs, or unique ID prefixes.")]
OptionalIds = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="ID", help="Task IDs, or unique ID prefixes. Omit them to select tasks with filter options."
    ),
]
Id = Annotated[str, typer.Argument(metavar="ID", help="Task ID, or a unique prefix of it.")]
States = Annotated[
    list[str] | None,
    typer.Option(
        "--state",
        "--status",
        "-s",
        metavar="STATE",
        help="Match tasks in this state, such as pending, running or dead, or in a state group: queued "
        "(unfinished and not running), live (unfinished), ended (finished) or failed (finished but not "
        "completed). Can be repeated.",
        autocompletion=_complete_state,
    ),
]
Type = Annotated[
    str | None,
    typer.Option(
        "--type",
        "-t",
        metavar="TYPE",
        help="Match tasks of this type.",
        autocompletion=completion.make_completer(completion.list_types),
    ),
]
Queue = Annotated[
    str | None,
    typer.Option(
        "--queue",
        "-q",
        metavar="QUEUE",
        help="Match tasks in this queue.",
        autocompletion=completion.make_completer(completion.list_queues),
    ),
]
Tag = Annotated[str | None, typer.Option("--tag", metavar="TAG", help="Match tasks that have this tag.")]
Owner = Annotated[str | None, typer.Option("--owner", metavar="NAME", help="Match tasks of this owner.")]
IdPrefix = Annotated[
    str | None, typer.Option("--id", metavar="PREFIX", help="Match tasks whose ID starts with this prefix.")
]
IdSuffix = Annotated[
    str | None, typer.Option("--id-suffix", metavar="SUFFIX", help="Match tasks whose ID ends with this suffix.")
]
Key = Annotated[
    str | None,
    typer.Option("--key", metavar="KEY", help="Match this unique, order or idempotency key, or this schedule's runs."),
]
Worker = Annotated[
    str | None,
    typer.Option(
        "--worker",
        metavar="NAME",
        help="Match tasks that are running on this worker, or that last ran on it.",
        autocompletion=completion.make_completer(completion.list_workers),
    ),
]
Error = Annotated[
    str | None, typer.Option("--error", metavar="CLASS", help="Match tasks whose last error has this exception class.")
]
Message = Annotated[
    str | None,
    typer.Option("--message", metavar="TEXT", help="Match tasks whose last error has this text in its message."),
]
Place = Annotated[
    str | None,
    typer.Option(
        "--place",
        metavar="FILE:FUNCTION",
        help="Match tasks whose last error was raised at this code location, as shown by tq failures.",
    ),
]
Payload = Annotated[
    str | None,
    typer.Option("--payload", metavar="TEXT", help="Match tasks whose payload (their arguments) contains this text."),
]
UniqueKey = Annotated[
    str | None,
    typer.Option(
        "--unique-key",
        metavar="free|held",
        help="With held, match tasks whose unique key another task holds. With free, match all other tasks.",
        autocompletion=completion.make_choice_completer(*KEY_STATUSES),
    ),
]
Since = Annotated[
    str | None,
    typer.Option(
        "--since",
        metavar="TIME",
        help="Match tasks submitted since this time. Give a duration, such as 2h for two hours ago, or an ISO "
        "8601 timestamp.",
    ),
]
Until = Annotated[
    str | None,
    typer.Option(
        "--until", metavar="TIME", help="Match tasks submitted before this time, in the same format as --since."
    ),
]
EndedSince = Annotated[
    str | None,
    typer.Option(
        "--ended-since",
        metavar="TIME",
        help="Match tasks that finished since this time, in the same format as --since.",
    ),
]
OlderThan = Annotated[
    str | None,
    typer.Option(
        "--older-than",
        metavar="TIME",
        help="Match tasks that finished before this time, in the same format as --since.",
    ),
]
Limit = Annotated[
    int | None,
    typer.Option(
        "--limit", "-n", metavar="N", parser=make_integer_parser(1), help="Maximum number of tasks to select."
    ),
]


TIME_FIELDS = {
    "since": "created_since",
    "until": "created_until",
    "ended_since": "ended_since",
    "older_than": "ended_until",
}
"""The client's filter argument for each time option."""


def _format_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


@attrs.frozen
class FilterOptions:
    """The filter options as the user typed them. Each attribute is one option."""

    state: States = None
    type: Type = None
    queue: Queue = None
    tag: Tag = None
    owner: Owner = None
    id: IdPrefix = None
    id_suffix: IdSuffix = None
    key: Key = None
    worker: Worker = None
    error: Error = None
    message: Message = None
    place: Place = None
    payload: Payload = None
    unique_key: UniqueKey = None
    since: Since = None
    until: Until = None
    ended_since: EndedSince = None
    older_than: OlderThan = None

    def to_client_arguments(self, env: CliEnv) -> dict[str, Any]:
        """Convert the options to the client's filter arguments.

        Raises ``BadParameter`` for an invalid time or state.
        """
        now = env.now()
        states = [name.strip().lower() for text in self.state or [] for name in text.split(",") if name.strip()]
        for name in states:
            if name not in STATES_AND_GROUPS:
                raise typer.BadParameter(
                    f"{name!r} is not a task state. Use a state ({', '.join(STATE_NAMES)}) or a state group "
                    f"({', '.join(STATE_GROUPS)})",
                    param_hint="--state",
                )
        values = {
            "state": states[0] if len(states) == 1 else states or None,
            "type": self.type,
            "queue": self.queue,
            "tag": self.tag,
            "owner": self.owner,
            "id_prefix": None if self.id is None else strip_id(self.id),
            "id_suffix": self.id_suffix,
            "key": self.key,
            "worker": self.worker,
            "error": self.error,
            "message": self.message,
            "place": self.place,
            "payload": self.payload,
            "unique_key": self.unique_key,
            **{
                field: times.parse_past_time(_format_flag(name), getattr(self, name), now)
                for name, field in TIME_FIELDS.items()
            },
        }
        return {name: value for name, value in values.items() if value is not None}

    def with_explicit_times(self) -> FilterOptions:
        """Return a copy of the filter in which timestamps have a time zone, and durations have no capital M.

        Parsing either ambiguous form prints a notice, which ``--watch`` would otherwise repeat on every refresh.
        """
        explicit: dict[str, Any] = {
            name: times.add_time_zone(_format_flag(name), times.clarify_minutes(_format_flag(name), text))
            for name in TIME_FIELDS
            if (text := getattr(self, name)) is not None
        }
        return attrs.evolve(self, **explicit)

    @property
    def is_empty(self) -> bool:
        # The filter's string form lists exactly the options that have a value.
        return not str(self)

    def __str__(self) -> str:
        """Format the filter like command-line options, without the dashes."""
        parts = []
        for field in attrs.fields(FilterOptions):
            value = getattr(self, field.name)
            if value:
                parts.append(f"{field.name.replace('_', '-')} {','.join(value) if isinstance(value, list) else value}")
        return ", ".join(parts)


NO_FILTER = FilterOptions()


def with_filter_options[T](command: Callable[..., T]) -> Callable[..., T]:
    """Decorate a command so that its ``task_filter`` parameter is built from the options of ``FilterOptions``."""
    signature = inspect.signature(command, eval_str=True)
    options = build_parameters(FilterOptions)
    parameters: list[inspect.Parameter] = []
    for parameter in signature.parameters.values():
        parameters += (
            options if parameter.name == "task_filter" else [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)]
        )

    @functools.wraps(command)
    def run(**values: Any) -> T:
        task_filter = FilterOptions(**{option.name: values.pop(option.name) for option in options})
        return command(task_filter=task_filter.with_explicit_times(), **values)

    run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return run


def warn_unknown_names(client: Client, queue: str | None, type: str | None = None) -> None:
    """Warn if the queue or task type is unknown to the cluster. Call this when a filter matched no tasks."""
    queue_warning = completion.describe_unknown_queue(client, queue) if queue else ""
    type_warning = completion.describe_unknown_type(client, type) if type else ""
    for warning in (queue_warning, type_warning):
        if warning:
            print_message(warning)


def resolve_ids(client: Client, texts: list[str]) -> list[str]:
    """Resolve task IDs and prefixes. One argument may contain several, such as a pasted JSON list or column."""
    ids_by_argument = [(text, [part for part in re.split(r"[\s,;]+", text) if strip_id(part)]) for text in texts]
    # An argument that contains no ID is passed on whole, so that ``resolve_id`` reports it as invalid.
    return [resolve_id(client, part) for text, ids in ids_by_argument for part in ids or [text]]


def strip_id(text: str) -> str:
    """Remove the white space, quotes, commas and brackets that are often copied along with an ID."""
    return text.strip(" \t\r\n\xa0\"'`,;()[]{}<>“”‘’")


def parse_id_digits(text: str) -> str:
    """Return the hexadecimal digits of a task ID or ID prefix. Raises ``BadParameter`` if ``text`` is malformed."""
    text = strip_id(text)
    digits = text.replace("-", "").lower()
    if not PREFIX.fullmatch(digits) or len(digits) > ID_DIGITS:
        raise typer.BadParameter(
            f"{text!r} is not a task ID. Use a UUID, or a prefix of at least {PREFIX_DIGITS_MIN} hexadecimal digits"
        )
    return digits


def resolve_id(client: Client, text: str) -> str:
    """Expand a unique ID prefix to a full task ID. A full ID is returned without a lookup.

    Raises ``BadParameter`` if ``text`` is malformed and ``NotFound`` if no task matches. Exits with a list of
    candidates if several match.
    """
    text = strip_id(text)
    if len(parse_id_digits(text)) == ID_DIGITS:
        return text
    matches = client.list(id_prefix=text, limit=AMBIGUOUS_SHOWN_MAX + 1).tasks
    if len(matches) > 1:
        listing = "".join(f"\n  {info.id}  {info.state}  {info.type}" for info in matches[:AMBIGUOUS_SHOWN_MAX])
        ellipsis = "\n  ..." if len(matches) > AMBIGUOUS_SHOWN_MAX else ""
        fail(f"the prefix {text!r} matches several tasks. Use a longer prefix:{listing}{ellipsis}")
    if not matches:
        raise NotFound(f"no task ID starts with {text}. The task was purged or never existed")
    return str(matches[0].id)


def reject_filter(task_filter: FilterOptions, limit: int | None) -> None:
    """Raise ``BadParameter`` if filter options or ``--limit`` were passed together with task IDs."""
    if not task_filter.is_empty or limit is not None:
        raise typer.BadParameter("task IDs cannot be combined with filter options or --limit")


def require_filter(task_filter: FilterOptions) -> None:
    """Raise ``BadParameter`` if there is no filter, or if an option is empty.

    An empty value usually comes from an unset shell variable, and would match more tasks than intended.
    """
    for field in attrs.fields(FilterOptions):
        value = getattr(task_filter, field.name)
        text = "".join(value) if isinstance(value, list) else value  # A repeatable option has a list of values.
        if text is not None and not text.strip(" ,"):
            raise typer.BadParameter(
                "the value is empty. To match any value, omit the option", param_hint=_format_flag(field.name)
            )
    if task_filter.is_empty:
        raise typer.BadParameter(
            "no tasks were selected. Pass task IDs, or filter options such as --state dead --queue NAME"
        )
