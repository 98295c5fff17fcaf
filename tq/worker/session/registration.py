"""What a worker says of itself when it registers, judged before it connects: what no broker can take is
refused in the words of who started it."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from tq import limits
from tq.errors import ConfigError, InvalidRequest
from tq.model.task_spec import check_name
from tq.protocol.outcomes import sound
from tq.worker.core import Settings


def fitting(settings: Settings, types: Iterable[str]) -> Settings:
    """The same, with facts about the machine as text that can be sent. Raises ConfigError."""
    _check_name("the name of the worker", settings.name)
    _check_names(
        "queue", settings.queues, limits.SESSION_QUEUES_MAX, "name those that this worker shall serve with --queues"
    )
    _check_names("task type", list(types), limits.SESSION_TYPES_MAX, "split the module, and run a worker for each part")
    if not 1 <= settings.concurrency <= limits.SESSION_TASKS_MAX:
        raise ConfigError(f"concurrency is {settings.concurrency}: it must be 1 to {limits.SESSION_TASKS_MAX:,}")
    info = {key: sound(value) if isinstance(value, str) else value for key, value in settings.info.items()}
    return attrs.evolve(settings, info=info)


def _check_names(what: str, names: list[str], most: int, way_out: str) -> None:
    for name in names:
        _check_name(f"{what} {name[: limits.NAME_CHARS_MAX]!r}", name)
    if len(names) > most:
        raise ConfigError(f"there are {len(names):,} names of a {what}: a worker takes {most:,}; {way_out}")


def _check_name(what: str, name: str) -> None:
    if not 0 < len(name) <= limits.NAME_CHARS_MAX:
        raise ConfigError(f"{what} has {len(name)} characters: it must have 1 to {limits.NAME_CHARS_MAX}")
    if sound(name) != name:
        raise ConfigError(f"{what} holds what is no character: write it in UTF-8")
    try:
        check_name("name", name)
    except InvalidRequest as error:
        raise ConfigError(f"{what} cannot be used: {error.detail['bound']}") from error
