"""``tq explain``: why a task is where it is, how it came there, and what can be done."""

from __future__ import annotations

from typing import Any

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CliEnv, CommonOptions, Format, connect, get_env, hyphenate_ids, reports_errors
from tq.cli.console import escape_line, sanitize, wrap_text
from tq.cli.options import filters
from tq.cli.output import groups, render
from tq.errors import BrokerUnavailable, NotLeader
from tq.observability.diagnostics import advise_on_limit
from tq.util.shell_quote import command
from tq.util.suggest import describe_similar_work


def add(app: typer.Typer) -> None:
    app.command("explain", short_help="Explain a task's current state and suggest what to do.")(explain)


@reports_errors
def explain(context: typer.Context, id: filters.Id, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """Explain why a task is in its current state, show its history, and suggest what to do next.

    Example: tq explain 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90
    """
    here = get_env(context)
    with connect(context, common) as client:
        found = client.explain(filters.resolve_id(client, id))
        facts = render.to_json(found.facts)
        nexts = [*suggest_similar_work(client, facts), *suggest_next_steps(facts)]
    if common.output is not Format.TABLE:
        render.print_document({"why": found.why, "next": nexts, "facts": facts}, common.output)
        return
    state, colon, rest = escape_line(hyphenate_ids(found.why).replace("\n", " ")).partition(":")
    colour = render.STATE_COLOURS.get(str(facts.get("state")))
    said = wrap_text(state + colon + rest, here.terminal_size()[0], 2) if here.is_terminal() else state + colon + rest
    render.print_styled(here, render.colourize(here, state, colour, bold=True) + said[len(state) :])
    if facts.get("arguments") or facts.get("celery"):
        render.print_wrapped(here, f"  {escape_line(_format_call(facts))}", 2)
    for moment, text in build_timeline(facts):
        at = f"  {_format_time(here, moment)}  "
        render.print_wrapped(here, at + sanitize(text.replace("\n", " ")), len(at))
    if nexts:
        render.print_styled(here)
    for text in nexts:
        render.print_wrapped(here, f"next: {escape_line(text)}", 6)
    if common.verbose:
        render.print_record(here, common.output, {name: value for name, value in facts.items() if name != "history"})


def _format_call(facts: dict[str, Any]) -> str:
    """As one would write it."""
    retries = (facts.get("celery") or {}).get("retries")
    return f"{facts['type']}({facts['arguments']})" + (f", Celery retry {retries}" if retries else "")


def suggest_similar_work(client: Any, facts: dict[str, Any]) -> list[str]:
    """Of a task that no worker takes: what they would take. Mostly it is a slip in a name."""
    if facts.get("state") != "pending" or facts.get("has_worker") is not False or facts.get("paused"):
        return []
    try:
        text = describe_similar_work(client.workers(), facts["type"])
    except (BrokerUnavailable, NotLeader):  # the leader alone knows workers, and has gone meanwhile
        return []
    return [text] if text else []


def _format_time(here: CliEnv, epoch: float) -> str:
    if not here.is_terminal():
        return times.format_timestamp(epoch)
    return f"{times.format_timestamp(epoch)[:19].replace('T', ' ')}Z  {times.format_age(epoch, here.now()):>6}"


def build_timeline(facts: dict[str, Any]) -> list[tuple[float, str]]:
    """What happened when, the oldest first."""
    found = [(facts["created_at"], "submitted")] if facts.get("created_at") is not None else []
    if facts.get("history_dropped"):
        found.append((facts["created_at"], f"… {facts['history_dropped']} older attempts are no longer stored"))
    for row in facts.get("history", []):
        if row["ended_at"] is not None:
            found.append((row["ended_at"], _describe_attempt(row)))
    if facts.get("state") == "running" and facts.get("started_at") is not None:
        found.append((facts["started_at"], f"attempt {facts['attempt']} started on {facts['worker']}"))
    elif facts.get("ended_at") is not None and facts.get("state") != "completed":
        reason = f" ({facts['reason']})" if facts.get("reason") else ""
        found.append((facts["ended_at"], f"{facts['state']}{reason}"))
    return found


def _describe_attempt(row: dict[str, Any]) -> str:
    if not row["attempt"] and row["outcome"] in ("completed", "failed"):  # of a promise, which no worker runs
        return f"{row['outcome']} by {row['worker']}" + (f": {row['error'][1]}"[:200] if row["error"] else "")
    said = row["outcome"].replace("_", " ")
    where = f" on {row['worker']}" if row["worker"] else ""
    took = (
        f" after {times.format_duration(row['ended_at'] - row['started_at'])}" if row["started_at"] is not None else ""
    )
    error = f": {row['error'][0]}: {row['error'][1]}" if row["error"] else ""
    if row["outcome"] == "stale":
        count = f" ({row['times']} times)" if row["times"] > 1 else ""
        return f"rejected a late result from an earlier attempt{where}{count}"
    return f"attempt {row['attempt']} {said}{where}{took}{error[:200]}"


def suggest_next_steps(facts: dict[str, Any]) -> list[str]:
    """What somebody who does not like it can do: commands to type."""
    id, queue, type_ = facts["id"], facts["queue"], facts["type"]
    if facts.get("members"):
        return groups.suggest_next_steps(facts)
    failed = any(row["error"] for row in facts.get("history", []))
    trace = [f"run `tq status {id} -v` to see the traceback"] if failed else []
    match facts["state"]:
        case "scheduled":
            return [*trace, f"the task starts automatically when it is due. To cancel it, run `tq cancel {id}`"]
        case "waiting" if facts.get("reason") == "unanswered":
            return [f"complete this promise with `tq complete {id} JSON`"]
        case "waiting" if question := facts.get("question"):
            return [
                f"complete the promise with `tq complete {question} JSON`. To see its details, run `tq explain "
                f"{question}`"
            ]
        case "waiting" if facts.get("reason") == "asleep":
            return [
                f"the task resumes automatically and uses no worker while it sleeps. To cancel it, run `tq cancel {id}`"
            ]
        case "waiting":
            return [f"the task continues when its dependencies have finished. To cancel it, run `tq cancel {id}`"]
        case "pending":
            return _suggest_for_pending(facts, id, queue, type_)
        case "running":
            if facts.get("cancelling"):
                return [
                    "the task was asked to stop. If it is still running after the grace period, it is forcibly "
                    "cancelled"
                ]
            return [
                f"wait for the task to finish with `tq status {id} --watch`, or ask it to stop with `tq cancel {id}`"
            ]
        case "completed":
            return [f"run `tq status {id}` to see the result"]
        case "dead" | "cancelled" if heir := facts.get("run_again_by"):
            return [*trace, f"the task was rerun as a new task. Check that task with `tq explain {heir}`"]
        case "dead" | "cancelled" if facts.get("is_undone"):
            by_hand = [
                f"the compensation {type_} could not be submitted, so undo its step manually"
                for _id, type_, _why in facts.get("refused_undos", ())
            ]
            again = (
                "the task cannot be retried because its steps were compensated. Run it as a new task with `tq "
                f"run-again {id}`"
            )
            return [*trace, *dict.fromkeys(by_hand), again]
        case "dead":
            return [
                *trace,
                *_suggest_for_dead(facts),
                f"retry the task with `tq retry {id}`, which resets its attempt count",
            ]
        case "skipped" if facts.get("skipped_by") and facts.get("reason") == "unmet":
            return [
                f"retry the dependency with `tq retry {facts['skipped_by'][0]}`, which also retries the tasks that "
                "were skipped because of it"
            ]
        case "skipped":
            return ["to run the task anyway, submit it again without its dependencies"]
        case "cancelled" | "expired":
            return [f"to run the task anyway, use `tq retry {id}`"]
    return []


def _suggest_for_pending(facts: dict[str, Any], id: str, queue: str, type_: str) -> list[str]:
    if facts.get("paused"):
        return [f"resume the queue with `{command('tq queues resume {}', queue)}`"]
    if facts.get("has_worker") is False:
        return [
            f"start a worker that can run {type_}: `{command('tq worker MODULE --queues {}', queue)}`",
            "run `tq workers` to list the connected workers with their task types and queues",
        ]
    if limited := advise_on_limit(facts):
        text, to_run = limited
        return [f"adding workers will not help: {text}" + (f" (`{to_run}`)" if to_run else "")]
    if facts.get("ahead"):
        return [
            "check whether the queue is shrinking with `tq queue-depth --watch`, and whether all workers are busy "
            "with `tq workers`",
            "to run more tasks concurrently, start more workers or raise their --concurrency",
        ]
    return ["the task starts as soon as a worker has a free slot. Run `tq workers` to see whether all workers are busy"]


def _suggest_for_dead(facts: dict[str, Any]) -> list[str]:
    match facts.get("reason"):
        case "poison":
            return [
                'the task may be crashing its worker. Check the worker log, or isolate the task with executor="process"'
            ]
        case "deadline":
            return ["the task missed the deadline that was set at submission. Retrying it restarts the deadline"]
        case "permanent":
            return ["the error above is permanent, so fix its cause before you retry the task"]
        case "futile":
            return ["fix the error above and retry the task. It resumes where it stopped"]
        case "unmet":
            return [
                "the error above identifies the dependency that did not complete. Retrying this task also retries "
                "that dependency"
            ]
    return []
