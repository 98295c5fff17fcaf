"""The form that changes a queue's settings."""

import re
from collections.abc import Mapping
from typing import Final

from tq.errors import InvalidRequest
from tq.util.units import describe_ambiguity, parse_seconds
from tq.web.api.queues import SETTINGS

_DURATION: Final = "a duration such as 30s, 12h or 7d"
LIMIT_FIELDS: Final = (
    ("concurrency", "Concurrency limit", "running tasks, across all workers"),
    ("rate", "Rate limit", "task starts, such as 100/s"),
    ("key_concurrency", "Concurrency limit per key", "running tasks, unless a task sets its own"),
    ("key_rate", "Rate limit per key", "task starts, unless a task sets its own"),
    ("max_length", "Maximum length", "queued tasks; more are rejected"),
)
"""The name, the label and the unit of each field."""
DURATION_FIELDS: Final = (
    ("timeout", "Timeout per attempt", _DURATION),
    ("expires_in", "Expire if not started within", _DURATION),
    ("result_ttl", "Keep results for", _DURATION),
    ("finished_keep", "Keep completed tasks for", _DURATION),
    ("dead_keep", "Keep dead tasks for", _DURATION),
)
_GROUPED_DIGITS: Final = re.compile(r"[1-9]\d{0,2}(,\d{3})+")


def to_parameters(form: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Convert the fields that the user has edited to the parameters of ``set_queue``.

    The form repeats each value that it has shown. Sending those would undo what another operator has changed since.
    """
    parameters = dict(form)
    for name, label, unit in (*LIMIT_FIELDS, *DURATION_FIELDS):
        shown = parameters.pop(f"shown.{name}", [None])[0]
        if name in parameters and (text := parameters.pop(name)[0].strip()) != shown:
            parameters[name] = [_normalize(label, text, is_duration=unit == _DURATION)]
            SETTINGS[name].parse(label, parameters[name])  # The error names the field as the page does.
    return parameters


def _normalize(label: str, text: str, *, is_duration: bool) -> str:
    if _GROUPED_DIGITS.fullmatch(text):
        return text.replace(",", "")
    if not text or not is_duration:
        return text
    if (seconds := parse_seconds(text)) is None or describe_ambiguity(text):
        raise InvalidRequest.of(label, text, "must be a number of seconds, or a duration such as 30m, 12h or 7d")
    return repr(seconds)
