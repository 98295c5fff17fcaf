"""The maps of a reply made into records: names and units change here and nowhere else."""

from __future__ import annotations

from typing import Any

import attrs

from tq.client import celery_tasks
from tq.client.args_preview import arguments_of
from tq.client.filters import keywords
from tq.client.ids import to_text
from tq.client.models import (
    Attempt,
    Explanation,
    FailureGroup,
    Grant,
    History,
    Job,
    Mark,
    Progress,
    QueueInfo,
    QueuePause,
    QueueSettings,
    RunTimes,
    TaskInfo,
    WorkerInfo,
    seconds,
    state_name,
)
from tq.client.specs import Retry
from tq.model.enums import KEY_HEADER
from tq.model.task_spec import parse

_TASK = {field.name for field in attrs.fields(TaskInfo)}
_ATTEMPT = {field.name for field in attrs.fields(Attempt)}
_SETTINGS = {field.name for field in attrs.fields(QueueSettings)}
_QUEUE = {field.name for field in attrs.fields(QueueInfo)}
_JOB = {field.name for field in attrs.fields(Job)}
_WORKER = {field.name for field in attrs.fields(WorkerInfo)}
_MOMENTS = {"created", "due", "started", "ended", "expires", "deadline", "opened", "heard", "oldest_ready"}


def _renamed(row: dict[str, Any]) -> dict[str, Any]:
    """``x_at_ms`` and the moments ``x_ms`` become ``x_at``, durations ``x_ms`` become ``x``; all of them in seconds."""
    found: dict[str, Any] = {}
    for name, value in row.items():
        if name.endswith("_ms"):
            stem = name[:-3]
            found[stem + "_at" if stem in _MOMENTS else stem] = seconds(value)
        else:
            found[name] = value
    return found


def _known(values: dict[str, Any], known: set[str]) -> dict[str, Any]:
    more = {name: values.pop(name) for name in list(values) if name not in known}
    values["more"] = more
    return values


def _error(value: Any) -> tuple[str, ...] | None:
    return None if value is None else tuple(value)


def task_info(row: dict[str, Any], index: int) -> TaskInfo:
    """A task map of GET, LIST or WAIT."""
    values = _known(_renamed(row), _TASK)
    values["id"] = to_text(values["id"])
    values["state"] = state_name(values["state"])
    values["error"] = _error(values.get("error"))
    values["history"] = tuple(attempt(item) for item in values.get("history") or ())
    values["tags"] = tuple(values.get("tags") or ())
    values["headers"] = dict(values.get("headers") or {})
    values["depends_on"] = tuple([(to_text(id), on) for id, on in values.get("depends_on") or ()])
    group = values.get("group")
    values["group"] = None if group is None else to_text(group)
    values["fence"] = values.get("fence") or 0
    heir = values.get("replaced_by")
    values["replaced_by"] = None if heir is None else to_text(heir)
    values["progress"] = progress(values.get("progress"))
    values["index"] = index
    payload = values.get("payload")
    start = values["more"].pop("payload_start", payload)
    if start is not None:
        values["arguments"] = arguments_of(start, values["headers"].get(KEY_HEADER))
    if payload is not None:
        values["celery"] = celery_tasks.read(payload, values["id"])
    return TaskInfo(**values)


def progress(row: dict[str, Any] | None) -> Progress | None:
    return None if row is None else Progress(row["done"], row["total"], row["note"], row["at_ms"] / 1000)


def attempt(row: dict[str, Any]) -> Attempt:
    values = _known(_renamed(row), _ATTEMPT)
    values["error"] = _error(values.get("error"))
    return Attempt(**values)


def explanation(why: str, row: dict[str, Any]) -> Explanation:
    facts = _renamed(row)
    if "id" in facts:
        facts["id"] = to_text(facts["id"])
    if facts.get("group") is not None:
        facts["group"] = to_text(facts["group"])
    for name in ("depends_on", "waits_for", "failed_members", "refused_undos"):
        if name in facts:
            facts[name] = [[to_text(id), *rest] for id, *rest in facts[name]]
    if "held_by" in (limit := facts.get("limit") or {}):
        facts["limit"] = {**limit, "held_by": [to_text(id) for id in limit["held_by"]]}
    for name in ("run_again_by", "question"):
        if name in facts:
            facts[name] = to_text(facts[name])
    if "skipped_by" in facts:
        id, *rest = facts["skipped_by"]
        facts["skipped_by"] = [to_text(id), *rest]
    facts["history"] = [attempt(item) for item in facts.get("history") or ()]
    start = facts.pop("payload_start", None)
    if start is not None:
        facts["arguments"] = arguments_of(start, (facts.get("headers") or {}).get(KEY_HEADER))
        facts["celery"] = celery_tasks.read(start, facts["id"])
    return Explanation(why, facts)


def queue_info(row: dict[str, Any]) -> QueueInfo:
    values = _known(_renamed(row), _QUEUE)
    values["settings"] = queue_settings(values.get("settings") or {})
    values["ready_types"] = tuple(values.get("ready_types", ()))
    return QueueInfo(**values)


def queue_settings(row: dict[str, Any]) -> QueueSettings:
    """The settings of a queue, of QUEUES or SET_QUEUE."""
    values = _known(_renamed(row), _SETTINGS)
    pause, retry = values.get("paused"), values.get("retry")
    if pause is not None:
        values["paused"] = QueuePause(pause["by"], pause["since_ms"] / 1000, pause["reason"])
    if retry is not None:
        attempts, *waits = retry[:5]
        values["retry"] = Retry(attempts, *[value / 1000 for value in waits])
    return QueueSettings(**values)


def failure_group(row: dict[str, Any]) -> FailureGroup:
    values = {**row, "example": to_text(row["example"]), "lately": tuple(row.get("lately", ()))}
    first_at, last_at = [seconds(values.pop(name)) for name in ("first_ms", "last_ms")]
    return FailureGroup(**values, first_at=first_at, last_at=last_at)


def job(row: dict[str, Any]) -> Job:
    values = _known(_renamed(row), _JOB)
    del values["more"]
    values |= {
        "operation": to_text(row["operation"]),
        "finished": row["end"] is not None,
        "filter": keywords(row.get("filter", {})),
    }
    return Job(**values)


def history(row: dict[str, Any]) -> History:
    series = {name: tuple(row[name]) for name in ("submitted", "completed", "failed", "died", "waiting")}
    marks = [Mark(time_ms / 1000, kind, facts) for time_ms, kind, facts in row["marks"]]
    lately = {name: (came / 60, done / 60, failed / 60) for name, (came, done, failed) in row.get("lately", {}).items()}
    oldest = tuple(None if value is None else value / 1000 for value in row.get("oldest_ms", ()))
    return History(
        row["step_ms"] / 1000, row["first_ms"] / 1000, **series, marks=tuple(marks), lately=lately, oldest=oldest,
        run_times=tuple(map(_run_times, row.get("run_times", ()))),
    )  # fmt: skip


def _run_times(row: dict[str, Any]) -> RunTimes:
    trend = tuple(None if value is None else value / 1000 for value in row["trend_ms"])
    return RunTimes(row["queue"], row["type"], row["median_ms"] / 1000, row["slow_ms"] / 1000, trend)


def worker_info(row: dict[str, Any]) -> WorkerInfo:
    values = _known(_renamed(row), _WORKER)
    values["session"] = to_text(values["session"])
    values["types"] = tuple(values["types"])
    values["queues"] = tuple(values["queues"])
    return WorkerInfo(**values)


def grant(row: list[Any]) -> Grant:
    raw, attempt_, crashes, fence, lease_ms, timeout_ms, deadline_ms, *more = row
    checkpoint = more[0] if more else None
    return Grant(
        parse(raw), attempt_, crashes, fence, lease_ms / 1000, seconds(timeout_ms), seconds(deadline_ms), checkpoint
    )
