"""Parses integer options, allowing thousands separators."""

import re
from collections.abc import Callable, Sequence

import typer

from tq import limits
lazy from tq.client.specs import Priority

_SEPARATOR = re.compile(r"(?<=\d)[,_ ](?=\d{3}(?!\d))", re.ASCII)
_DIGITS = re.compile(r"\d{1,18}", re.ASCII)


def make_integer_parser(low: int = 0, high: int | None = None) -> Callable[[str], int]:
    """Return an option parser that accepts integers from ``low`` to ``high`` and otherwise raises ``BadParameter``."""
    bounds = f"of at least {low:,}" if high is None else f"from {low:,} to {high:,}"

    def parse(text: str) -> int:
        digits = _SEPARATOR.sub("", str(text).strip())
        if not _DIGITS.fullmatch(digits) or int(digits) < low or (high is not None and int(digits) > high):
            raise typer.BadParameter(f"{str(text)!r} must be an integer {bounds}")
        return int(digits)

    return parse


def check_cluster_size(nodes: int, sizes: Sequence[int]) -> None:
    """Raise ``BadParameter`` unless the value of ``--nodes`` is one of ``sizes``."""
    if nodes not in sizes:
        raise typer.BadParameter(
            f"{nodes} is not a supported cluster size. Use one of {', '.join(map(str, sizes))}", param_hint="--nodes"
        )


def parse_priority(text: str | None) -> int | None:
    """Parse a number, or ``high``, ``normal`` or ``low``. Raises ``BadParameter``."""
    if text is None:
        return None
    word = text.strip().upper()
    if word in Priority.__members__:
        return int(Priority[word])
    if not word.isascii() or not word.isdigit() or len(word) > 3 or int(word) > limits.PRIORITY_MAX:
        raise typer.BadParameter(
            f"{text!r} must be an integer from 0 to {limits.PRIORITY_MAX}, or high, normal or low",
            param_hint="--priority",
        )
    return int(word)
