"""YAML that says the same to readers of YAML 1.1 (PyYAML) and of YAML 1.2 (yq, Go, JavaScript).

PyYAML quotes a text that 1.1 would take for a number. 1.2 takes others for one, too: ``1e5``, ``08``, ``0o17``.
"""

from __future__ import annotations

import re
from typing import Any

import yaml

from tq.cli.console import sanitize_json
from tq.util.shell_quote import INVISIBLE

_NUMBER = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|0o[0-7]+|0x[0-9a-fA-F]+")


class _Dumper(yaml.SafeDumper):
    """Quotes a text that either version reads as something else."""


_Dumper.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(f"(?:{_NUMBER.pattern})$"), list("-+.0123456789"))


def _represent_string(dumper: _Dumper, text: str) -> yaml.ScalarNode:
    """In quotes where it needs codes, which nothing else has."""
    return dumper.represent_scalar(
        "tag:yaml.org,2002:str", text, '"' if INVISIBLE.search(text.replace("\n", "")) else None
    )


_Dumper.add_representer(str, _represent_string)


def dump(value: Any, *, ascii: bool = False) -> str:
    """One document. ascii: with codes in place of other characters."""
    text: str = yaml.dump(value, Dumper=_Dumper, sort_keys=False, allow_unicode=not ascii)
    return sanitize_json(text)
