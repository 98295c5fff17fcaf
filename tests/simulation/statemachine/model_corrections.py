"""The reference model for new arguments of a task that is waiting for a retry."""

from typing import Any

from tests.simulation.statemachine.model_key_limits import order_key_of
from tq.errors import Conflict
from tq.model.enums import CRON_HEADER, RUN_AGAIN_HEADER, STEP_HEADER, State, SubmitOutcome
from tq.model.task_spec import Spec, encode_with, options_of, parse
lazy from tests.simulation.statemachine.model import Model, Task


def validate(model: Model, task: Task, spec: Spec) -> Any:
    """Collect the correction that a duplicate of ``task`` makes, and return its rejection or None."""
    assert spec.unique is not None
    outcomes = [outcome for _fence, _attempt, outcome in task.history if outcome != "released"]
    is_failing = task.attempt and outcomes and outcomes[-1] in ("failed", "timed_out", "crashed")
    has_work = task.has_steps or task.checkpoint or task.first_spec or STEP_HEADER in dict(task.spec.headers)
    is_timed = spec.unique_ms or model.key_limits.timed_unique_holder(spec.unique[0])
    is_new_call = not {CRON_HEADER, STEP_HEADER, RUN_AGAIN_HEADER} & dict(spec.headers).keys()
    if task.state not in (State.SCHEDULED, State.PENDING) or not is_failing or has_work or is_timed or not is_new_call:
        return None
    start = _find_start(model, spec)
    is_different = _list_keys(spec) != _list_keys(task.spec) or spec.idempotency_key
    if spec.payload == task.spec.payload:
        model.corrections.pop(task.id, None)
    elif _postpones(model, task, start) and (task.updated_start or 0) > task.started:
        return None
    elif is_different or spec.depends_on or task.spec.inputs or (task.deadline is not None and task.deadline <= start):
        return [SubmitOutcome.CONFLICT, task.state, task.id, Conflict("")]
    else:
        model.corrections[task.id] = spec
    return None


def apply(model: Model) -> None:
    for id, spec in model.corrections.items():
        task, call = model.tasks[id], {"payload": spec.payload, "tags": spec.tags}
        task.unfilled = task.submitted
        task.raw = encode_with(parse(task.raw)._replace(**call), options_of(task.raw))
        task.spec, task.options = task.spec._replace(**call), task.options._replace(**call)
        if (start := _find_start(model, spec)) > model.time:
            task.updated_start = start
        if _postpones(model, task, start):
            model.waits.end_successor_wait(task)
            if order_key_of(task.spec) is None:
                task.order_position = None
            model.to_scheduled(task, start)
    model.corrections.clear()


def _find_start(model: Model, spec: Spec) -> int:
    return model.time + spec.delay_ms if spec.not_before_ms is None else spec.not_before_ms


def _postpones(model: Model, task: Task, start: int) -> bool:
    return start > model.time and (task.state is State.PENDING or task.successor_wait is not None or start > task.due)


def _list_keys(spec: Spec) -> list[Any]:
    keyed = [option and option[0] for option in (spec.concurrency_key, spec.rate_key, spec.debounce)]
    return [spec.queue, spec.order_key, spec.fair_key, spec.limits, *keyed]
