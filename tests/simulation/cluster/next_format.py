"""A log format that no release has yet, with which tests exercise the format gate and the downgrade window."""

import pytest

from tq.statemachine import commands, decode, format_version
from tq.statemachine.log_formats import FORMAT

NEXT = FORMAT + 1


def add_next_format(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every broker support ``NEXT``. The leader treats ``QueueSet`` as a command that this format has added."""
    monkeypatch.setattr(format_version, "FORMATS", range(1, NEXT + 1))
    monkeypatch.setattr(commands.FormatUpgrade, "format", NEXT)
    monkeypatch.setitem(decode._COMMANDS_BY_FORMAT, NEXT, decode._COMMANDS_BY_FORMAT[FORMAT])
    monkeypatch.setattr(commands.QueueSet, "SINCE", NEXT)
