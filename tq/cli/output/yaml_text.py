"""Writes YAML that means the same in YAML 1.1 (PyYAML) and YAML 1.2 (yq, Go, JavaScript).

PyYAML quotes strings that 1.1 would read as numbers. 1.2 also reads ``1e5``, ``08`` and ``0o17`` as numbers.
"""

import re
from typing import Any

import yaml

from tq.cli.console import sanitize_json
from tq.util.shell_quote import INVISIBLE

_NUMBER = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|0o[0-7]+|0x[0-9a-fA-F]+")


class _Dumper(yaml.SafeDumper):
    """A dumper that quotes every string that either YAML version would read as another type."""


_Dumper.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(f"(?:{_NUMBER.pattern})$"), list("-+.0123456789"))


def _represent_string(dumper: _Dumper, text: str) -> yaml.ScalarNode:
    """Use double quotes for strings with control characters, because only that style supports escapes."""
    return dumper.represent_scalar(
        "tag:yaml.org,2002:str", text, '"' if INVISIBLE.search(text.replace("\n", "")) else None
    )


_Dumper.add_representer(str, _represent_string)


def dump(value: Any, *, ascii: bool = False) -> str:
    """Return one YAML document that is safe to print to a terminal. With ``ascii``, non-ASCII characters are escaped.

    ``sanitize_json`` escapes any invisible characters that remain. JSON's escape sequences are valid in YAML too.
    """
    text: str = yaml.dump(value, Dumper=_Dumper, sort_keys=False, allow_unicode=not ascii)
    return sanitize_json(text)
