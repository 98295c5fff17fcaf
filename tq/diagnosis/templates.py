"""Fills in the templates of the rules.

A template is a ``str.format`` string with these additional formats:

| Field                | Result                                                                            |
|----------------------|-----------------------------------------------------------------------------------|
| ``{count:#task}``    | ``1 task`` or ``1,200 tasks``                                                     |
| ``{count:a|b|c}``    | The first choice for a false value, the second for 1 or any true value, and so on |
| ``{left:ms}``        | An exact duration, from milliseconds                                              |
| ``{age:rough}``      | A rounded duration, from seconds                                                  |
| ``{names:join, }``   | The items with this separator. A conversion such as ``!r`` applies to each.       |
| ``{names:names}``    | ``a, b and c``                                                                    |

A choice is itself a template, without further choices. None is empty, and bytes are hexadecimal. The values in a
``tq`` command, also one in backticks, are quoted for a shell.
"""

import re
from collections.abc import Callable, Mapping
from string import Formatter
from typing import Any, Final

from tq.model.enums import join_names
from tq.util.quantities import format_ms, pluralize
from tq.util.shell_quote import command
from tq.util.units import format_rough_duration

_FORMATTER: Final = Formatter()
_INLINE_COMMAND: Final = re.compile(r"(?<=`)(tq [^`]*)(?=`)")


def fill(template: str, fields: Mapping[str, object], to_text: Callable[[Any], str] = str) -> str:
    """Return the text of a template. ``to_text`` converts the values that have no format."""
    parts = _INLINE_COMMAND.split(template)
    return "".join(
        fill_command(part, fields) if index % 2 else _fill_text(part, fields, to_text)
        for index, part in enumerate(parts)
    )


def fill_command(template: str, fields: Mapping[str, object]) -> str:
    """Return a command for a shell. A list becomes several arguments, and a map becomes options."""
    pattern = ""
    values: list[object] = []
    for literal, name, spec, _conversion in _FORMATTER.parse(template):
        pattern += literal
        if name is None:
            continue
        value = _FORMATTER.get_field(name, (), fields)[0]
        if spec:
            pattern += _choose(spec, value)
        elif isinstance(value, dict):
            pattern += " ".join(f"--{option.replace('_', '-')} {{}}" for option in value)
            values += value.values()
        else:
            items = value if isinstance(value, list) else [value]
            pattern += " ".join(["{}"] * len(items))
            values += items
    return command(pattern, *values)


def _fill_text(template: str, fields: Mapping[str, object], to_text: Callable[[Any], str]) -> str:
    text = ""
    for literal, name, spec, conversion in _FORMATTER.parse(template):
        text += literal
        if name is None:
            continue
        value = _FORMATTER.get_field(name, (), fields)[0]
        if spec and "|" in spec:
            text += _fill_text(_choose(spec, value), fields, to_text)
        elif value is not None:
            text += _format(value, spec or "", repr if conversion else to_text)
    return text


def _choose(spec: str, value: object) -> str:
    choices = spec.split("|")
    return choices[min(value if isinstance(value, int) else bool(value), len(choices) - 1)]


def _format(value: Any, spec: str, to_text: Callable[[Any], str]) -> str:
    match spec:
        case "":
            return value.hex() if isinstance(value, bytes) else to_text(value)
        case "ms":
            return format_ms(value)
        case "rough":
            return format_rough_duration(value)
        case "names":
            return join_names(value)
        case _ if spec.startswith("#"):
            return pluralize(value, spec.removeprefix("#"))
        case _ if spec.startswith("join"):
            return spec.removeprefix("join").join(map(to_text, value))
    return format(value, spec)
