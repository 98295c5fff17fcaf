"""Looks up names in the cluster, for shell completion and typo warnings.

Queues are created implicitly: one can be paused, configured or served before its first task. An unknown name is
therefore not an error. It is usually a typo, though, so commands warn about it and suggest the closest known name.
"""

from collections.abc import Callable, Iterable
from typing import Any

import typer

from tq import limits
from tq.cli.base import CliEnv
from tq.cli.queue_choice import DEFAULT_QUEUE
from tq.errors import TqError
from tq.util.suggest import find_closest, find_similar_types
lazy from tq.client.sync_client import Client

COMPLETION_TIMEOUT_S = 0.4
"""The timeout of each completion request. A completion makes at most two, while the user waits."""
RECENT_TASKS_MAX = 200
"""The number of recent tasks whose types are offered in addition to the workers' types."""

Names = Iterable[str]


# ---- name lookups --------------------------------------------------------------------------------------


def list_queues(client: Client) -> Names:
    """Yield the names of queues that have tasks, settings or workers."""
    yield from (queue.name for queue in client.queues())
    yield from (name for worker in client.workers() for name in worker.queues)


def list_types(client: Client) -> Names:
    """Yield the task types of connected workers and of recent tasks."""
    yield from (name for worker in client.workers() for name in worker.types)
    yield from (info.type for info in client.list(limit=RECENT_TASKS_MAX).tasks)


def list_workers(client: Client) -> Names:
    return (worker.name for worker in client.workers())


def list_nodes(client: Client) -> Names:
    return (node["id"] for node in client.cluster_status()["nodes"])


def list_new_nodes(client: Client) -> Names:
    """Return the IDs of nodes that are waiting to be added."""
    return (newcomer["id"] for node in client.cluster_status()["nodes"] for newcomer in node.get("newcomers") or ())


# ---- unknown names -------------------------------------------------------------------------------------


def describe_unknown_queue(client: Client, queue: str, outcome: str = "") -> str:
    """Return a warning if a queue has no tasks, settings or workers, and otherwise an empty string.

    ``outcome`` states what the command does anyway.
    """
    known_names = {DEFAULT_QUEUE}
    for name in list_queues(client):
        if name == queue:
            return ""
        known_names.add(name)
    # This can only be the default queue, which needs no warning even if it is unused.
    if queue in known_names:
        return ""
    similar = find_closest(queue, known_names)
    hint = f". Did you mean {similar[0]!r}?" if similar else ""
    return f"queue {queue!r} has no tasks, settings or workers{outcome and f' ({outcome})'}{hint}"


def describe_unknown_type(client: Client, type: str) -> str:
    """Return a warning if no worker or recent task has this type, and otherwise an empty string."""
    names = sorted(set(list_types(client)))
    if type in names:
        return ""
    similar = find_similar_types(type, names)
    return f"no connected worker or recent task has the task type {type!r}" + (
        f". Did you mean {similar[0]!r}?" if similar else ""
    )


def check_name(option: str, text: str) -> None:
    """Raise ``BadParameter`` for ``option`` if a name is empty or too long."""
    if not 1 <= len(text) <= limits.NAME_CHARS_MAX:
        raise typer.BadParameter(
            f"the name {text[:20]!r} has {len(text)} characters, but must have 1 to {limits.NAME_CHARS_MAX}",
            param_hint=option,
        )


# ---- completion ----------------------------------------------------------------------------------------


def make_completer(
    list_names: Callable[[Any], Names], *, is_list: bool = False
) -> Callable[[typer.Context, str], list[str]]:
    """Return a Typer ``autocompletion`` callback for names in the cluster.

    The callback silently offers nothing if no broker responds quickly. With ``is_list``, it completes the last item of
    a comma-separated list.
    """

    def complete(context: typer.Context, incomplete: str) -> list[str]:
        head, comma, prefix = incomplete.rpartition(",") if is_list else ("", "", incomplete)
        env = context.find_root().obj or CliEnv()
        try:
            with env.client_factory(_get_brokers(context), COMPLETION_TIMEOUT_S) as client:
                candidates = sorted(set(list_names(client)))
        except TqError:
            return []
        already_listed = set(head.split(","))
        return [
            head + comma + name
            for name in candidates
            if name.startswith(prefix) and name not in already_listed and _is_shell_safe(name)
        ]

    return complete


def _get_brokers(context: typer.Context) -> str | None:
    """Return the ``--brokers`` value of the command that is being completed, or None for the default address.

    Typer has already filled in the option from ``TQ_BROKERS`` if it is not on the command line.
    """
    brokers = context.params.get("brokers")
    return None if brokers is None else str(brokers)


def _is_shell_safe(name: str) -> bool:
    """Return whether a shell would treat ``name`` as one literal word."""
    return name.isprintable() and not any(char in name for char in " \"'`$\\;&|<>()*?!#~")


def make_choice_completer(*names: str) -> Callable[[str], list[str]]:
    """Return a Typer ``autocompletion`` callback for a fixed set of words."""

    def complete(incomplete: str) -> list[str]:
        return [name for name in names if name.startswith(incomplete)]

    return complete


LOG_LEVELS = make_choice_completer("debug", "info", "warning", "error")
LOG_FORMATS = make_choice_completer("text", "json")


def complete_files(incomplete: str) -> list[str]:
    """Offer no completions, which makes the shell fall back to file names."""
    return []
