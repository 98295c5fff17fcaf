"""The reference model for continue-as-new."""

import copy
from itertools import takewhile
from typing import Any

from tq import limits
from tq.model.enums import Outcome
from tq.model.task_spec import Retry, encode, parse
from tq.statemachine.durable.step_log import UNSTORED_HISTORY_ERROR
lazy from tests.simulation.statemachine.model import Model, Task


def continue_as_new(model: Model, task: Task, body: list[Any]) -> None:
    headers = dict(task.spec.headers)
    headers["tq-run"] = str(int(headers.get("tq-run", 1)) + 1)
    changes = {"content_type": body[0], "payload": body[1], "headers": tuple(sorted(headers.items()))}
    priority, timeout_ms, retry = body[2] if len(body) > 2 else (None, None, None)
    options = {"priority": priority, "timeout_ms": timeout_ms, "retry": retry and Retry(*retry)}
    options = {name: value for name, value in options.items() if value is not None}
    changes |= options
    raw = encode(parse(task.raw)._replace(**changes))
    if model.read_spec(raw) is None:
        model.fail(task, "failed", permanent="futile")
        return
    finished_run = copy.copy(task)
    task.first_spec = task.first_spec or task.spec
    task.raw, task.spec = raw, task.spec._replace(inputs=(), **changes)
    task.options = task.options._replace(**options)
    task.has_default_policy &= "retry" not in options
    task.watched = None
    model.end_lease(task, "continued")
    model.inputs.release_all(finished_run)
    model.references.begin_run(task)
    task.awaited = task.checkpoint = None
    task.step_log, task.undos, task.is_durable = [], {}, False
    task.handovers = task.route = 0
    task.retained_ids, task.awaited_children = set(), []
    task.attempt = task.crashes = task.snoozes = task.held_until = 0
    model.to_pending(task)


def count_reserves(task: Task) -> int:
    """Return how often the step log's limit is raised: once for each attempt of this run that found it full."""
    this_run = takewhile(lambda row: row[2] != "continued", reversed(task.history[-limits.HISTORY_ROWS_MAX :]))
    reports = [task.reports.get(fence) for fence, _attempt, outcome in this_run if outcome == "failed"]
    errors = [body[0][0] for outcome, body in filter(None, reports) if outcome is Outcome.FAIL]
    return min(errors.count(UNSTORED_HISTORY_ERROR), limits.RESERVES_MAX)
