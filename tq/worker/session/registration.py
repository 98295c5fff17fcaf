"""Validates a worker's registration before it connects, so that errors refer to the user's own options."""

from collections.abc import Iterable

import attrs

from tq import limits
from tq.errors import ConfigError, InvalidRequest
from tq.model.task_spec import check_name
from tq.protocol.outcomes import replace_surrogates
from tq.worker.settings import WorkerSettings


def validate_settings(settings: WorkerSettings, types: Iterable[str]) -> WorkerSettings:
    """Return the settings with their ``info`` strings made valid UTF-8. Raises ``ConfigError`` if they are invalid."""
    _check_name("the worker name", settings.name)
    dashes = "" if settings.is_embedded else "--"
    advice = f"Select this worker's queues with `{dashes}queues`."
    _check_names("queue", settings.queues, limits.SESSION_QUEUES_MAX, advice)
    _check_names("task type", list(types), limits.SESSION_TYPES_MAX, "Split the app, and run a worker for each part.")
    if not 1 <= settings.concurrency <= limits.SESSION_TASKS_MAX:
        raise ConfigError(
            f"{dashes}concurrency is {settings.concurrency}: it must be between 1 and {limits.SESSION_TASKS_MAX:,}"
        )
    info = {key: replace_surrogates(value) if isinstance(value, str) else value for key, value in settings.info.items()}
    return attrs.evolve(settings, info=info)


def _check_names(label: str, names: list[str], limit: int, advice: str) -> None:
    for name in names:
        _check_name(f"{label} {name[: limits.NAME_CHARS_MAX]!r}", name)
    if len(names) > limit:
        raise ConfigError(f"the worker has {len(names):,} {label}s, but the limit is {limit:,}. {advice}")


def _check_name(label: str, name: str) -> None:
    """Raise ``ConfigError`` if a broker would reject this name. ``label`` describes it in the message."""
    if not 0 < len(name) <= limits.NAME_CHARS_MAX:
        raise ConfigError(f"{label} has {len(name)} characters: it must have 1 to {limits.NAME_CHARS_MAX}")
    if replace_surrogates(name) != name:
        raise ConfigError(f"{label} contains an invalid character: it must be valid UTF-8")
    try:
        check_name("name", name)
    except InvalidRequest as error:
        # `detail["bound"]` describes the rule that the name violates.
        raise ConfigError(f"{label} is invalid: {error.detail['bound']}") from error
