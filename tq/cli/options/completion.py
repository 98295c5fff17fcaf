"""Looks up names in the cluster, for shell completion, typo warnings and choosing a task's queue.

Queues are created implicitly: one can be paused, configured or served before its first task. An unknown name is
therefore not an error. It is usually a typo, though, so commands warn about it and suggest the closest known name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import attrs
import typer

from tq import limits
from tq.cli.base import CliEnv
from tq.errors import BrokerUnavailable, TqError
from tq.util.suggest import describe_similar_work, find_closest, find_similar_types

if TYPE_CHECKING:
    from tq.client.sync_client import Client

_QUEUE_ADVICE = ". In scripts, pass --queue, because only connected workers reveal the right queue"
LOOKUP_TIMEOUT_S = 2.0
"""How long ``tq submit`` waits for the list of workers."""
COMPLETION_TIMEOUT_S = 0.4
"""The timeout of each completion request. A completion makes at most two, while the user waits."""
RECENT_TASKS_MAX = 200
"""The number of recent tasks whose types are offered in addition to the workers' types."""
DEFAULT_QUEUE = "default"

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


@attrs.frozen
class QueueChoice:
    """The queue to submit a task to, and a notice for the user if it was rerouted or has no worker."""

    queue: str
    notice: str = ""


def choose_queue(client: Client, type: str, queue: str | None, *, can_reroute: bool) -> QueueChoice:
    """Choose the queue for ``tq submit``, and return it with an optional notice for the user.

    If no connected worker takes this task type from the default queue, a queue that such workers do use is chosen
    instead. If no worker will take the task, the notice warns that it will stay pending. If the workers cannot be
    listed, the requested or default queue is used without a notice.

    Args:
        queue: The queue that the user requested, if any. It is always used.
        can_reroute: Whether a queue other than ``default`` may be chosen if none was requested.
    """
    chosen = queue or DEFAULT_QUEUE
    try:
        workers = client.workers(timeout=LOOKUP_TIMEOUT_S)
    except BrokerUnavailable as error:
        # No broker could be reached at all, so the submission would fail too.
        if not error.detail.get("sent"):
            raise
        return QueueChoice(chosen)
    except TqError:
        return QueueChoice(chosen)
    served_queues = list(dict.fromkeys(name for worker in workers if type in worker.types for name in worker.queues))
    is_published = any(type in worker.types and worker.info.get("publish_options") for worker in workers)
    if chosen in served_queues or (is_published and chosen == DEFAULT_QUEUE):  # The broker chooses a published queue.
        return QueueChoice(chosen)
    if queue is None and served_queues and can_reroute:
        chosen = served_queues[0] if len(served_queues) == 1 else _find_recent_queue(client, type, served_queues)
        return QueueChoice(
            chosen,
            f"submitted to queue {chosen}, because the workers that run {type} take tasks from that queue{_QUEUE_ADVICE}",
        )
    hint = describe_similar_work(workers, type)
    return QueueChoice(
        chosen,
        f"the task will stay pending, because no connected worker takes {type} from queue {chosen}"
        + (f". Hint: {hint}" if hint else "")
        + (_QUEUE_ADVICE if queue is None and can_reroute else ""),
    )


def _find_recent_queue(client: Client, type: str, served_queues: list[str]) -> str:
    """Choose one of ``served_queues``, the queues from which workers take this task type.

    Prefer the queue of the newest task of that type, and otherwise return the first.
    """
    try:
        newest = [info.queue for info in client.list(type=type, limit=1, timeout=LOOKUP_TIMEOUT_S).tasks]
    except TqError:
        newest = []
    return next((name for name in newest if name in served_queues), served_queues[0])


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
