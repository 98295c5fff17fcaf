"""Chooses the advice for a task or group from the facts of its explanation. ``task_rules.py`` has the wording.

``tq explain`` shows the next steps. The web UI has buttons for the ordinary ones, so it shows only the *fixes* among
them. Both use ``is_retry_blocked`` to decide whether to offer a retry.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import attrs

from tq.diagnosis.findings import Suggestion
from tq.diagnosis.task_rules import ADVICE
from tq.model.divergence import Cause
from tq.model.enums import FINAL_STATE_NAMES
from tq.model.explain_facts import ExplainFacts, is_argument_error
from tq.util.suggest import describe_similar_work
lazy from tq.client.models import WorkerInfo

FAILED_UNDOS_SHOWN: Final = 5
_RETRY_OBSTACLES: Final = (
    "is_undone",
    "has_unwound",
    "is_key_held",
    "is_overtaken",
    "is_failure_purged",
    "retry_rejection",
)


def advise(code: str, facts: Mapping[str, object], *, is_embedded: bool = False, **fields: object) -> Suggestion:
    return ADVICE[code].suggest({**facts, **fields}, is_embedded=is_embedded)


def is_retry_blocked(facts: Mapping[str, object]) -> bool:
    """Return whether a plain retry of a finished task or group would be rejected or unsafe."""
    return any(facts.get(name) for name in _RETRY_OBSTACLES)


# ---- Fixes ----


def suggest_fixes(
    facts: ExplainFacts, workers: Iterable[WorkerInfo] = (), *, is_embedded: bool = False
) -> list[Suggestion]:
    """Return advice for a pending, snoozed or failed task.

    ``workers`` are the connected workers. If none handles the task's type, similar names among their types point to a
    typo. ``is_embedded`` is whether the task is in an embedded queue.
    """
    if facts.get("is_undone_by_parent"):
        return [*_suggest_for_undos(facts), advise("undone_by_parent", facts)]
    match facts["state"]:
        case "pending":
            return _suggest_for_pending(facts, workers, is_embedded=is_embedded)
        case "scheduled" if facts.get("ends_before_due"):
            return [advise("ends_before_due", facts)]
        case "scheduled" if is_argument_error(facts.get("snooze_error", "")):
            return [advise("no_celery_worker" if facts.get("celery") else "bad_arguments", facts)]
        case "scheduled" | "waiting" if facts.get("has_worker") is False:
            return _suggest_worker(facts, workers, is_embedded=is_embedded)
        case "scheduled" | "waiting" if facts.get("snooze_error"):
            return [advise("snoozed", facts)]
        case "dead" | "cancelled" if facts.get("is_undone") or facts.get("has_unwound"):
            return _suggest_for_undos(facts)
        case _ if facts.get("is_overtaken"):
            return [advise("overtaken", facts)]
        case _ if rejection := facts.get("retry_rejection"):
            code, part = f"rejected.{rejection[0]}", rejection[1]
            return [advise(code if part and code in ADVICE else "rejected", facts, part=part)]
        case "dead" if facts.get("is_error_replayed"):
            return [advise("replayed_error", facts)]
        case "dead":
            code = f"dead.{facts.get('reason')}"
            return [*([advise(code, facts)] if code in ADVICE else []), *_suggest_for_chord(facts)]
    return []


def suggest_for_cleanup(facts: ExplainFacts) -> list[Suggestion]:
    """Return advice about an unsuccessful task's cleanup, and about the children that have outlived the task."""
    suggestions = []
    if facts.get("unwinding_task"):
        suggestions.append(advise("unwinding.skip" if facts["cleanup"] == "stuck" else "unwinding.failed", facts))
    elif facts.get("cleanup_task") and facts["cleanup"] == "stuck":
        suggestions += [advise("cleanup.stuck", facts), advise("cleanup.skip", facts)]
    elif facts.get("cleanup_task") and facts["cleanup"] == "failed" and not facts.get("failed_undos"):
        suggestions.append(advise("cleanup.failed", facts))
    return suggestions + [
        advise("unfinished_child", facts, part=id, child=type_, child_state=state)
        for id, type_, state in facts.get("unfinished_children", ())
    ]


def _suggest_for_undos(facts: ExplainFacts) -> list[Suggestion]:
    """Return advice for each compensation of the task's steps that was rejected or has failed."""
    rejected_types = dict.fromkeys(type_ for _id, type_, _reason in facts.get("refused_undos", ()))
    return [advise("undo_rejected", facts, undo=type_) for type_ in rejected_types] + [
        advise("undo_failed", facts, part=id, undo=type_)
        for id, type_, _state in facts.get("failed_undos", [])[:FAILED_UNDOS_SHOWN]
    ]


def _suggest_for_chord(facts: ExplainFacts) -> list[Suggestion]:
    """Return advice for a dead member of a Celery chord, because a retry may not start the body."""
    celery = facts.get("celery") or {}
    fields = celery if isinstance(celery, dict) else attrs.asdict(celery)
    if not fields.get("chord") or not fields.get("group"):
        return []
    return [advise("chord", facts, body=fields["chord"][0], group=fields["group"])]


def _suggest_for_pending(facts: ExplainFacts, workers: Iterable[WorkerInfo], *, is_embedded: bool) -> list[Suggestion]:
    """Return advice for the first reason why a pending task has not started."""
    if facts.get("paused"):
        return [advise("queue_paused", facts)]
    if facts.get("has_worker") is False:
        return _suggest_worker(facts, workers, is_embedded=is_embedded)
    limit = facts.get("limit") or {}
    match limit.get("name"):
        case "concurrency_key" | "order_key" as name:
            commands = [advise("limit.holder", facts, holder=id).command for id in limit.get("held_by", [])[:1]]
            return [Suggestion(advise(f"limit.{name}", facts).text, *commands)]
        case "named":
            key = limit.get("key")
            return [advise("limit.named_key" if key else "limit.named", facts, name=limit["limit"], key=key)]
        case "rate_key" | "concurrency" | "rate" as name:
            return [advise(f"limit.{name}", facts)]
    if "ahead" not in facts:  # The task is still behind others with the same concurrency, rate or order key.
        return [advise("limit.same_keys", facts)]
    return [advise("backlog", facts, is_embedded=is_embedded)] if facts["ahead"] else []


def _suggest_worker(facts: ExplainFacts, workers: Iterable[WorkerInfo], *, is_embedded: bool) -> list[Suggestion]:
    similar = "" if facts.get("draining_workers") else describe_similar_work(workers, facts["type"])
    start = advise("no_worker", facts, is_embedded=is_embedded)
    return [Suggestion(similar), start] if similar else [start]


# ---- Next steps ----


def suggest_next_steps(
    facts: ExplainFacts,
    workers: Sequence[WorkerInfo] = (),
    owner_retries: Sequence[str] = (),
    *,
    is_embedded: bool = False,
) -> list[str]:
    """Return all that the user can do about a task or group, with the commands to run.

    ``facts`` must be in their JSON form. ``owner_retries`` is the advice that replaces the retry of a failed step.
    """
    if facts.get("members"):
        return list(map(str, _suggest_for_group(facts)))
    if divergence := facts.get("divergence"):
        fields = {**facts, **divergence, "has_choice": len(divergence["held"]) > 1}
        codes = _choose_resolutions(divergence)
        if (running := facts.get("fallback_workers")) and "fallback" in codes:
            worker, mismatch = facts.get("fallback_mismatch") or (running[0], "")
            fields |= {"worker": worker, "mismatch": mismatch}
            codes.remove("fallback")
            codes[:0] = ["fallback_failed", "fallback_running"] if mismatch else ["fallback_running"]
        return [str(advise(f"pause.{code}", fields)) for code in codes]
    trace = [advise("traceback", facts)] if any(row["error"] for row in facts.get("history", [])) else []
    fixes = suggest_fixes(facts, workers, is_embedded=is_embedded)
    if facts["state"] in FINAL_STATE_NAMES:
        return list(map(str, _suggest_for_finished(facts, trace, fixes, owner_retries)))
    return list(map(str, _suggest_for_unfinished(facts, trace, fixes, is_embedded=is_embedded)))


def _suggest_for_unfinished(
    facts: ExplainFacts, trace: list[Suggestion], fixes: list[Suggestion], *, is_embedded: bool
) -> list[Suggestion]:
    match facts["state"], facts.get("reason"):
        case state, _ if facts.get("cleanup") and facts.get("cancelling") and state != "pending":
            return [*trace, *fixes, advise("cleaning_up", facts)]
        case "scheduled" | "waiting", _ if fixes:
            return fixes
        case "scheduled", _:
            return [*trace, advise("scheduled", facts)]
        case "waiting", "unanswered":
            return [advise("promise", facts)]
        case "waiting", _ if facts.get("question"):
            return [advise("awaited_promise", facts)]
        case "waiting", "cleanup":
            return [*trace, advise("cleaning_up", facts)]
        case "waiting", reason:
            return [advise("asleep" if reason == "asleep" else "waiting", facts)]
        case "pending", _ if is_embedded or facts.get("paused"):
            return fixes or [advise("pending", facts, is_embedded=True)]
        case "pending", _ if facts.get("has_worker") is False:
            return [*fixes, advise("list_workers", facts)]
        case "pending", _ if facts.get("ahead") and not facts.get("limit"):
            return [*fixes, advise("watch_queue", facts)]
        case "pending", _:
            return fixes or [advise("pending", facts)]
        case "running", _:
            return [advise("cancelling" if facts.get("cancelling") else "running", facts)]
    return []


def _suggest_for_finished(
    facts: ExplainFacts, trace: list[Suggestion], fixes: list[Suggestion], owner_retries: Sequence[str]
) -> list[Suggestion]:
    state = facts["state"]
    if state == "completed":
        return [advise("completed", facts)]
    if facts.get("run_again_by"):
        return [*trace, advise("run_again", facts)]
    if is_retry_blocked(facts):
        return [*trace, *fixes, *_suggest_instead_of_retry(facts)]
    if state == "dead" and facts.get("is_error_replayed"):
        return [*trace, *fixes]
    if owner_retries:
        return [*trace, *fixes, *map(Suggestion, owner_retries)]
    if state == "dead":
        return [*trace, *fixes, advise("dead", facts)]
    if state == "skipped" and facts.get("skipped_by") and facts.get("reason") == "unmet":
        return [advise("skipped.unmet", facts, part=facts["skipped_by"][0])]
    return [advise("skipped" if state == "skipped" else "stopped", facts)]


def _suggest_instead_of_retry(facts: ExplainFacts) -> list[Suggestion]:
    """Return what to do about an obstacle to a retry, unless the fixes already cover it."""
    if facts.get("is_undone_by_parent") or facts.get("is_overtaken") or facts.get("retry_rejection"):
        return []
    if facts.get("is_failure_purged"):
        return [advise("rejected", facts)]
    code = "undone" if facts.get("is_undone") else "unwound" if facts.get("has_unwound") else "key_held"
    return [advise(code, facts)]


def _suggest_for_group(facts: ExplainFacts) -> Iterator[Suggestion]:
    if facts["state"] == "running":
        yield from (advise("group.unfinished_member", facts, part=row[0]) for row in facts.get("waits_for", [])[:1])
        yield advise("group.running", facts)
    elif facts["state"] != "completed":
        yield from (advise("group.failed_member", facts, part=row[0]) for row in facts.get("failed_members", [])[:1])
        if is_retry_blocked(facts):
            yield from (*suggest_fixes(facts), *_suggest_instead_of_retry(facts))
        else:
            yield advise("group.failed", facts)


def _choose_resolutions(divergence: dict[str, Any]) -> list[str]:
    """Return the codes of the advice for a paused durable task.

    In ``divergence``, "recorded" is the name of the stored step that the code did not call again. "held" lists the
    calls that the code made instead. Those calls are held back until the user resolves the mismatch.
    """
    match divergence["cause"]:
        case Cause.ERROR:
            return ["error", *(["fallback"] if divergence["unmatched"] else []), "give_up"]
        case Cause.CHANGED_VALUE:
            return ["changed_value", "fallback", "accept_value"]
        case Cause.REFUSED_WAIT:
            return ["wait", "skip_wait"]
        case Cause.UNREADABLE_INPUT:
            return ["unreadable", "fallback", "skip_input"]
        case Cause.UNREADABLE_RECORD:
            return ["unreadable", "fallback", "rerun_step"]
    held = ["replay", "use_recorded", "run_new"] if divergence["held"] else []
    unstable = ["unstable_arguments"] if divergence["recorded"] in divergence["held"] else []
    return ["fallback", "mismatch", *held, *unstable, "skip", "all"]
