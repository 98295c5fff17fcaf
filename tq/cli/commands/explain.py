"""``tq explain``: why a task is where it is, how it came there, and what can be done."""

from __future__ import annotations

from typing import Any

import typer

from tq.cli import times
from tq.cli.base import COMMON, Common, Format, World, connect, dashed, reports_errors, world
from tq.cli.console import one_line, safe, wrapped
from tq.cli.options import filters
from tq.cli.output import groups, render
from tq.errors import BrokerUnavailable, NotLeader
from tq.observability.diagnostics import limit_advice
from tq.util.shell_quote import command
from tq.util.suggest import near_work


def add(app: typer.Typer) -> None:
    app.command("explain", short_help="Explain a task's current state and suggest what to do.")(explain)


@reports_errors
def explain(context: typer.Context, id: filters.Id, common: Common = COMMON) -> None:
    """Explain why a task is in its current state, show its history, and suggest what to do next.

    Example: tq explain 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90
    """
    here = world(context)
    with connect(context, common) as client:
        found = client.explain(filters.full_id(client, id))
        facts = render.plain(found.facts)
        nexts = [*near(client, facts), *what_next(facts)]
    if common.output is not Format.TABLE:
        render.document({"why": found.why, "next": nexts, "facts": facts}, common.output)
        return
    state, colon, rest = one_line(dashed(found.why).replace("\n", " ")).partition(":")
    colour = render.STATE_COLOURS.get(str(facts.get("state")))
    said = wrapped(state + colon + rest, here.size()[0], 2) if here.is_terminal() else state + colon + rest
    render.put(here, render.painted(here, state, colour, bold=True) + said[len(state) :])
    if facts.get("arguments") or facts.get("celery"):
        render.tell(here, f"  {one_line(_call(facts))}", 2)
    for moment, text in timeline(facts):
        at = f"  {_at(here, moment)}  "
        render.tell(here, at + safe(text.replace("\n", " ")), len(at))
    if nexts:
        render.put(here)
    for text in nexts:
        render.tell(here, f"next: {one_line(text)}", 6)
    if common.verbose:
        render.record(here, common.output, {name: value for name, value in facts.items() if name != "history"})


def _call(facts: dict[str, Any]) -> str:
    """As one would write it."""
    retries = (facts.get("celery") or {}).get("retries")
    return f"{facts['type']}({facts['arguments']})" + (f", Celery's retry {retries}" if retries else "")


def near(client: Any, facts: dict[str, Any]) -> list[str]:
    """Of a task that no worker takes: what they would take. Mostly it is a slip in a name."""
    if facts.get("state") != "pending" or facts.get("has_worker") is not False or facts.get("paused"):
        return []
    try:
        text = near_work(client.workers(), facts["type"])
    except (BrokerUnavailable, NotLeader):  # the leader alone knows workers, and has gone meanwhile
        return []
    return [text] if text else []


def _at(here: World, epoch: float) -> str:
    if not here.is_terminal():
        return times.moment(epoch)
    return f"{times.moment(epoch)[:19].replace('T', ' ')}Z  {times.ago(epoch, here.now()):>6}"


def timeline(facts: dict[str, Any]) -> list[tuple[float, str]]:
    """What happened when, the oldest first."""
    found = [(facts["created_at"], "submitted")] if facts.get("created_at") is not None else []
    if facts.get("history_dropped"):
        found.append((facts["created_at"], f"… {facts['history_dropped']} older attempts are not kept"))
    for row in facts.get("history", []):
        if row["ended_at"] is not None:
            found.append((row["ended_at"], _attempt(row)))
    if facts.get("state") == "running" and facts.get("started_at") is not None:
        found.append((facts["started_at"], f"attempt {facts['attempt']} began on {facts['worker']}"))
    elif facts.get("ended_at") is not None and facts.get("state") != "completed":
        reason = f" ({facts['reason']})" if facts.get("reason") else ""
        found.append((facts["ended_at"], f"{facts['state']}{reason}"))
    return found


def _attempt(row: dict[str, Any]) -> str:
    if not row["attempt"] and row["outcome"] in ("completed", "failed"):  # of a promise, which no worker runs
        return f"answered by {row['worker']}" + (f": {row['error'][1]}"[:200] if row["error"] else "")
    said = row["outcome"].replace("_", " ")
    where = f" on {row['worker']}" if row["worker"] else ""
    took = f" after {times.span(row['ended_at'] - row['started_at'])}" if row["started_at"] is not None else ""
    error = f": {row['error'][0]}: {row['error'][1]}" if row["error"] else ""
    if row["outcome"] == "stale":
        count = f" ({row['times']} times)" if row["times"] > 1 else ""
        return f"an outcome of an older attempt was refused{where}{count}"
    return f"attempt {row['attempt']} {said}{where}{took}{error[:200]}"


def what_next(facts: dict[str, Any]) -> list[str]:
    """What somebody who does not like it can do: commands to type."""
    id, queue, type_ = facts["id"], facts["queue"], facts["type"]
    if facts.get("members"):
        return groups.what_next(facts)
    failed = any(row["error"] for row in facts.get("history", []))
    trace = [f"tq status {id} -v shows the traceback"] if failed else []
    match facts["state"]:
        case "scheduled":
            return [*trace, f"it runs by itself when it is due; tq cancel {id} cancels it"]
        case "waiting" if facts.get("reason") == "unanswered":
            return [f"tq complete {id} JSON answers it"]
        case "waiting" if question := facts.get("question"):
            return [f"tq complete {question} JSON answers that; tq explain {question} shows what is asked"]
        case "waiting" if facts.get("reason") == "asleep":
            return [f"it continues by itself, without a worker until then; tq cancel {id} cancels it"]
        case "waiting":
            return [f"it continues when the tasks that it depends on have ended; tq cancel {id} cancels it"]
        case "pending":
            return _of_pending(facts, id, queue, type_)
        case "running":
            if facts.get("cancelling"):
                return ["its handler was asked to stop; after its grace the task is cancelled in any case"]
            return [f"tq status {id} --watch waits for its end; tq cancel {id} asks its handler to stop"]
        case "completed":
            return [f"tq status {id} shows its result"]
        case "dead" | "cancelled" if heir := facts.get("run_again_by"):
            return [*trace, f"it goes on as another task: tq explain {heir} says where that one is"]
        case "dead" | "cancelled" if facts.get("is_undone"):
            by_hand = [
                f"do by hand what {type_} would have done" for _id, type_, _why in facts.get("refused_undos", ())
            ]
            again = f"it cannot be retried, as what it did is undone; tq run-again {id} runs it again as a new task"
            return [*trace, *dict.fromkeys(by_hand), again]
        case "dead":
            return [*trace, *_of_dead(facts), f"tq retry {id} runs it again, attempts from 0"]
        case "skipped" if facts.get("skipped_by") and facts.get("reason") == "unmet":
            return [
                f"tq retry {facts['skipped_by'][0]} runs that one again, and takes along what was skipped because of it"
            ]
        case "skipped":
            return ["to run it in any case, submit it again without what it depends on"]
        case "cancelled" | "expired":
            return [f"tq retry {id} runs it after all"]
    return []


def _of_pending(facts: dict[str, Any], id: str, queue: str, type_: str) -> list[str]:
    if facts.get("paused"):
        return [command("tq queues resume {} continues it", queue)]
    if facts.get("has_worker") is False:
        return [
            f"start a worker that has a handler for {type_}: {command('tq worker MODULE --queues {}', queue)}",
            "tq workers shows those that are connected, with their types and queues",
        ]
    if limited := limit_advice(facts):
        text, to_run = limited
        return [f"more workers do not help: {text}" + (f": {to_run}" if to_run else "")]
    if facts.get("ahead"):
        return [
            "tq queue-depth --watch shows whether the queue gets shorter; tq workers, whether all are busy",
            "more workers, or a higher --concurrency, take more at a time",
        ]
    return ["a free worker takes it at once: tq workers shows whether all are busy"]


def _of_dead(facts: dict[str, Any]) -> list[str]:
    match facts.get("reason"):
        case "poison":
            return [
                'its handler may end the process that it runs in: see the worker\'s log, or run it with executor="process"'
            ]
        case "deadline":
            return ["its deadline, set at the submit, passed; a retry starts the deadline again"]
        case "permanent":
            return ["no retry can help before the error above is fixed"]
        case "futile":
            return ["mend what the error above says, and retry it: it goes on where it stopped"]
        case "unmet":
            return ["the error above names the task that it waited for; a retry runs that one again, too"]
    return []
