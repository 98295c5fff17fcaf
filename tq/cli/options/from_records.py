"""Options of the command line out of the records of what may be said (``task_options.py``,
``model/admin_options.py``)."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.numbers import make_integer_parser
from tq.model.task_options import Choice, Duration, Field, Flag, Timestamp


def format_flag(field: Field) -> str:
    return f"--{field.flag or field.name.replace('_', '-')}"


def _build_parameter(field: Field) -> inspect.Parameter:
    name = format_flag(field)[2:].replace("-", "_")
    if isinstance(field.form, Flag):
        annotation = Annotated[bool, typer.Option(format_flag(field), help=field.help)]
        return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=False, annotation=annotation)
    value, default, is_whole = field.metavar, field.default, field.metavar == "N"
    if isinstance(field.form, Choice):
        value, default = "|".join(field.form.choices), field.form.choices[0]
    kind = int if is_whole else list[str] if field.is_repeatable else str
    option = typer.Option(
        format_flag(field), metavar=value, help=field.help, parser=make_integer_parser(1) if is_whole else None
    )
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind | None, option]
    )


def with_fields(fields: Iterable[Field]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """In place of its parameter ``said``, a command gets an option for each of ``fields``, and what was typed by the
    name of its field."""
    options = {field.name: _build_parameter(field) for field in fields}

    def wrap(command: Callable[..., None]) -> Callable[..., None]:
        signature = inspect.signature(command, eval_str=True)
        parameters: list[inspect.Parameter] = []
        for parameter in signature.parameters.values():
            own = parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)
            parameters += options.values() if parameter.name == "said" else [own]

        @functools.wraps(command)
        def run(**values: Any) -> None:
            said = {name: values.pop(option.name) for name, option in options.items()}
            command(said=said, **values)

        run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        return run

    return wrap


def parse_fields(
    fields: Iterable[Field], said: Mapping[str, Any], readers: Mapping[str, Callable[[Any], Any]] = {}, now: float = 0.0
) -> dict[str, Any]:
    """What was typed, as the client takes it. readers: of fields that are more than one text or time. Raises
    BadParameter."""
    found = {}
    for field in fields:
        value = said[field.name]
        if value is None or value is False or value == []:
            continue
        if field.name in readers:
            value = readers[field.name](value)
        elif isinstance(field.form, Duration):
            value = times.parse_duration(format_flag(field), value)
        elif isinstance(field.form, Timestamp):
            value = times.parse_future_time(format_flag(field), value, now)
        found[field.name] = value
    return found
