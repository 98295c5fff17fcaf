"""Options of the command line out of the records of what may be said (``task_options.py``,
``model/admin_options.py``)."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.numbers import whole
from tq.model.task_options import Choice, Duration, Field, Flag, Moment


def flag_of(field: Field) -> str:
    return f"--{field.flag or field.name.replace('_', '-')}"


def _option(field: Field) -> inspect.Parameter:
    name = flag_of(field)[2:].replace("-", "_")
    if isinstance(field.form, Flag):
        annotation = Annotated[bool, typer.Option(flag_of(field), help=field.help)]
        return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=False, annotation=annotation)
    value, default, is_whole = field.value, field.default, field.value == "N"
    if isinstance(field.form, Choice):
        value, default = "|".join(field.form.words), field.form.words[0]
    kind = int if is_whole else list[str] if field.is_many else str
    option = typer.Option(flag_of(field), metavar=value, help=field.help, parser=whole(1) if is_whole else None)
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind | None, option]
    )


def with_fields(fields: Iterable[Field]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """In place of its parameter ``said``, a command gets an option for each of ``fields``, and what was typed by the
    name of its field."""
    options = {field.name: _option(field) for field in fields}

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


def read(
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
            value = times.seconds(flag_of(field), value)
        elif isinstance(field.form, Moment):
            value = times.future(flag_of(field), value, now)
        found[field.name] = value
    return found
