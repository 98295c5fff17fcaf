"""What a worker says of itself when it registers, judged before it connects: what no broker can take is
refused in the words of who started it."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from tq import limits
from tq.errors import ConfigError, InvalidRequest
from tq.model.task_spec import check_name
from tq.protocol.outcomes import replace_surrogates
from tq.worker.core import WorkerSettings


def validate_settings(settings: WorkerSettings, types: Iterable[str]) -> WorkerSettings:
    """The same, with facts about the machine as text that can be sent. Raises ConfigError."""
    _check_name("the worker name", settings.name)
    _check_names("queue", settings.queues, limits.SESSION_QUEUES_MAX, "Select this worker's queues with `--queues`.")
    _check_names("task type", list(types), limits.SESSION_TYPES_MAX, "Split the app, and run a worker for each part.")
    if not 1 <= settings.concurrency <= limits.SESSION_TASKS_MAX:
        raise ConfigError(
            f"--concurrency is {settings.concurrency}: it must be between 1 and {limits.SESSION_TASKS_MAX:,}"
        )
    info = {key: replace_surrogates(value) if isinstance(value, str) else value for key, value in settings.info.items()}
    return attrs.evolve(settings, info=info)


def _check_names(what: str, names: list[str], most: int, way_out: str) -> None:
    for name in names:
        _check_name(f"{what} {name[: limits.NAME_CHARS_MAX]!r}", name)
    if len(names) > most:
        raise ConfigError(f"the worker has {len(names):,} {what}s, but the limit is {most:,}. {way_out}")


def _check_name(what: str, name: str) -> None:
    if not 0 < len(name) <= limits.NAME_CHARS_MAX:
        raise ConfigError(f"{what} has {len(name)} characters: it must have 1 to {limits.NAME_CHARS_MAX}")
    if replace_surrogates(name) != name:
        raise ConfigError(f"{what} contains an invalid character: it must be valid UTF-8")
    try:
        check_name("name", name)
    except InvalidRequest as error:
        raise ConfigError(f"{what} is invalid: {error.detail['bound']}") from error
