"""Names that the cluster knows: what the shell completes, and what is near to a name that nobody has.

A queue needs no birth: it may be paused, set or served before its first task. So a name that nobody knows is no error,
but it is said, with the nearest one that somebody knows: mostly it is a slip.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import attrs
import typer

from tq import limits
from tq.cli.base import CliEnv
from tq.errors import BrokerUnavailable, TqError
from tq.util.suggest import describe_similar_work, find_closest, find_similar_types

LOOKUP_TIMEOUT_S = 2.0
"""So long a submit waits to learn who would take its task."""
COMPLETION_TIMEOUT_S = 0.4
"""So long a request for the shell's completion may take; it makes two at most, and a person waits for them."""
RECENT_TASKS_MAX = 200
"""The newest: their types are offered beside those that workers have."""
DEFAULT_QUEUE = "default"

Names = Iterable[str]


# ---- who knows what ------------------------------------------------------------------------------------


def list_queues(client: Any) -> Names:
    """Those with tasks or settings, and those that workers serve."""
    yield from (queue.name for queue in client.queues())
    yield from (name for worker in client.workers() for name in worker.queues)


def list_types(client: Any) -> Names:
    """Those that workers have handlers for, and those of the newest tasks."""
    yield from (name for worker in client.workers() for name in worker.types)
    yield from (info.type for info in client.list(limit=RECENT_TASKS_MAX).tasks)


def list_workers(client: Any) -> Names:
    return (worker.name for worker in client.workers())


def list_nodes(client: Any) -> Names:
    return (node["id"] for node in client.cluster_status()["nodes"])


def list_new_nodes(client: Any) -> Names:
    """That wait to be added."""
    return (new["id"] for node in client.cluster_status()["nodes"] for new in node.get("newcomers") or ())


# ---- a name that nobody has ----------------------------------------------------------------------------


def check_queue_known(client: Any, queue: str) -> str:
    """What to say of a queue without tasks, settings and workers; nothing where somebody knows it."""
    known = {DEFAULT_QUEUE}
    for name in list_queues(client):
        if name == queue:
            return ""
        known.add(name)
    if queue in known:
        return ""
    near = find_closest(queue, known)
    hint = f". Did you mean {near[0]!r}?" if near else ""
    return f"queue {queue!r} has no tasks, settings or workers{hint}"


def check_type_known(client: Any, type: str) -> str:
    """The same for a type."""
    names = sorted(set(list_types(client)))
    if type in names:
        return ""
    near = find_similar_types(type, names)
    return f"no connected worker or recent task has the task type {type!r}" + (
        f". Did you mean {near[0]!r}?" if near else ""
    )


@attrs.frozen
class QueueChoice:
    """The queue that a task goes to, and what the person should know of it; empty: a worker takes it from there."""

    queue: str
    notice: str = ""


def choose_queue(client: Any, type: str, queue: str | None, *, can_reroute: bool) -> QueueChoice:
    """Where workers look for this type. queue: the one that was named, if one was.
    is_free: another than ``default`` may be taken.

    Workers that cannot be asked now are no reason to submit nothing.
    """
    chosen = queue or DEFAULT_QUEUE
    try:
        found = client.workers(timeout=LOOKUP_TIMEOUT_S)
    except BrokerUnavailable as error:
        if not error.detail.get("sent"):
            raise
        return QueueChoice(chosen)
    except TqError:
        return QueueChoice(chosen)
    served = list(dict.fromkeys(name for worker in found if type in worker.types for name in worker.queues))
    if chosen in served:
        return QueueChoice(chosen)
    if queue is None and served and can_reroute:
        chosen = served[0] if len(served) == 1 else _find_recent_queue(client, type, served)
        return QueueChoice(
            chosen, f"submitted to queue {chosen}, because the workers that run {type} take tasks from that queue"
        )
    hint = describe_similar_work(found, type)
    return QueueChoice(
        chosen,
        f"the task will stay pending, because no connected worker takes {type} from queue {chosen}"
        + (f". Hint: {hint}" if hint else ""),
    )


def _find_recent_queue(client: Any, type: str, served: list[str]) -> str:
    """Where the newest task of this type went, if workers look there; else the first that they look at."""
    try:
        newest = [info.queue for info in client.list(type=type, limit=1, timeout=LOOKUP_TIMEOUT_S).tasks]
    except TqError:
        newest = []
    return next((name for name in newest if name in served), served[0])


def check_name(option: str, text: str) -> None:
    """Of a queue or a type that may be new. Raises BadParameter, naming the option."""
    if not 1 <= len(text) <= limits.NAME_CHARS_MAX:
        raise typer.BadParameter(
            f"the name {text[:20]!r} has {len(text)} characters, but must have 1 to {limits.NAME_CHARS_MAX}",
            param_hint=option,
        )


# ---- completion ----------------------------------------------------------------------------------------


def make_completer(
    names: Callable[[Any], Names], *, is_list: bool = False
) -> Callable[[typer.Context, str], list[str]]:
    """For ``autocompletion``: the names that begin so; none, and no word, if no broker answers soon.

    is_list: they may follow each other, with commas.
    """

    def complete(context: typer.Context, incomplete: str) -> list[str]:
        head, comma, begun = incomplete.rpartition(",") if is_list else ("", "", incomplete)
        here = context.find_root().obj or CliEnv()
        try:
            with here.client_factory(_get_brokers(context), COMPLETION_TIMEOUT_S) as client:
                found = sorted(set(names(client)))
        except TqError:
            return []
        given = set(head.split(","))
        return [
            head + comma + name
            for name in found
            if name.startswith(begun) and name not in given and _is_shell_safe(name)
        ]

    return complete


def _get_brokers(context: typer.Context) -> str | None:
    """As they are typed on this line, or of the environment."""
    found = context.params.get("brokers")
    return None if found is None else str(found)


def _is_shell_safe(name: str) -> bool:
    """A shell would take others apart."""
    return name.isprintable() and not any(mark in name for mark in " \"'`$\\;&|<>()*?!#~")


def make_choice_completer(*names: str) -> Callable[[str], list[str]]:
    """For ``autocompletion``: of a few words that are known by themselves."""

    def complete(incomplete: str) -> list[str]:
        return [name for name in names if name.startswith(incomplete)]

    return complete


LOG_LEVELS = make_choice_completer("debug", "info", "warning", "error")
LOG_FORMATS = make_choice_completer("text", "json")


def complete_files(incomplete: str) -> list[str]:
    """For ``autocompletion``: nothing of ours, and then shells complete names of files."""
    return []
