"""Generates command-line options from the field definitions in ``task_options.py`` and ``admin_options.py``."""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.numbers import make_integer_parser
from tq.model.task_options import Choice, Duration, Field, Flag, Integer, Timestamp


def format_flag(field: Field) -> str:
    return f"--{field.flag or field.name.replace('_', '-')}"


def _build_parameter(field: Field) -> inspect.Parameter:
    name = format_flag(field)[2:].replace("-", "_")
    if isinstance(field.form, Flag):
        annotation = Annotated[bool, typer.Option(format_flag(field), help=field.help)]
        return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=False, annotation=annotation)
    metavar, default = field.metavar, field.default
    is_integer = metavar == "N"  # Only integer options are shown as N in the help text.
    if isinstance(field.form, Choice):
        metavar, default = "|".join(field.form.choices), field.form.choices[0]
    value_type = int if is_integer else list[str] if field.is_repeatable else str
    minimum = field.form.minimum if isinstance(field.form, Integer) else 1
    option = typer.Option(
        format_flag(field),
        metavar=metavar,
        help=field.help,
        parser=make_integer_parser(minimum) if is_integer else None,
    )
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[value_type | None, option]
    )


def with_fields(fields: Iterable[Field]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Decorate a command so that it has an option for each field.

    The command receives their values in its ``field_values`` parameter, keyed by field name.
    """
    options = {field.name: _build_parameter(field) for field in fields}

    def wrap(command: Callable[..., None]) -> Callable[..., None]:
        signature = inspect.signature(command, eval_str=True)
        parameters: list[inspect.Parameter] = []
        for parameter in signature.parameters.values():
            keyword_parameter = parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)
            parameters += options.values() if parameter.name == "field_values" else [keyword_parameter]

        @functools.wraps(command)
        def run(**values: Any) -> None:
            field_values = {name: values.pop(option.name) for name, option in options.items()}
            command(field_values=field_values, **values)

        run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        return run

    return wrap


def parse_fields(
    fields: Iterable[Field],
    field_values: Mapping[str, Any],
    parsers: Mapping[str, Callable[[Any], Any]] = {},
    now: float = 0.0,
) -> dict[str, Any]:
    """Convert the options that were set to keyword arguments for the client. Raises ``BadParameter``.

    ``parsers`` holds custom parsers by field name. Other durations and times are parsed according to the field's type.
    """
    arguments = {}
    for field in fields:
        value = field_values[field.name]
        if value is None or value is False or value == []:
            continue
        if field.name in parsers:
            value = parsers[field.name](value)
        elif isinstance(field.form, Duration):
            value = times.parse_duration(format_flag(field), value)
        elif isinstance(field.form, Timestamp):
            value = times.parse_future_time(format_flag(field), value, now)
        arguments[field.name] = value
    return arguments
