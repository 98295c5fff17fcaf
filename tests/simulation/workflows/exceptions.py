"""The complete list of exceptions to the rules in ``oracle.py``, each with its reason."""

from tests.simulation.workflows.evaluation import Evaluation, Outcome
from tests.simulation.workflows.expressions import Call, Chain, Group, Step, calls_in, walk
from tests.simulation.workflows.history import History

DELIVERY_S = 0.05


def precedes_the_cancellation(history: History, call: Call) -> bool:
    """A cancellation cannot recall an assignment that is on its way to the worker.

    It is also not applied to the children of an awaiting task while that task is ``cancelling``.
    """
    assert history.cancelled_s is not None
    waiters = {parent.name for parent in history.parents_of(call) if parent.way == "awaits"}
    return history.now() <= history.cancelled_s + DELIVERY_S or not waiters.isdisjoint(history.list_stopping())


def handles_its_parents_cancellation(history: History, handler: Call) -> bool:
    """Cancelling a task cancels its workflow's steps, which is a failure that the workflow's error handlers handle.

    Only cancelling the workflow itself also cancels them, through its own handle or through ``app.workflow(id)``. A
    durable task also cancels its steps if it fails during their submission.
    """
    parents = history.parents_of(handler)
    if any(parent.way != "returns" and parent.name in history.unreported for parent in parents):
        return True
    if not history.was_ever_cancelled:
        return False
    is_whole = history.is_cancelled_by_id and parents == [history.case.root] and parents[0].way != "awaits"
    return bool(parents) and not is_whole


def may_not_finish(history: History, handler: Call) -> bool:
    """A handler that a cancellation has interrupted need not run again, and neither need the handlers after it.

    A durable task can also fail, and cancel its children, before the handler of a skipped member has started.
    """
    if any(run.call.name in history.handlers and run.is_disturbed for run in history.runs):
        return True
    is_durable = any(parent.way != "returns" for parent in history.parents_of(handler))
    groups = [item for item in walk(history.case.workflow) if isinstance(item, Group) and item.failed != "stop"]
    return is_durable and any(handler in calls_in(member) for group in groups for member in group.members)


def was_never_received(history: History, call: Call) -> bool:
    """After an attempt that did not report its workflow, the next one receives the parts' failures first.

    Its function may handle them, so only a further retry repairs them. The same applies to a durable task that was
    cancelled before it received them.
    """
    was_cancelled = history.cancelled_s is not None
    return any(
        parent.name in history.unreported or (was_cancelled and parent.way != "returns")
        for parent in history.parents_of(call)
    )


def is_needed_by_another_caller(history: History, call: Call) -> bool:
    """A shared part runs whenever its other caller needs it."""
    return call.name in history.shared


def may_find_cancelled_task(call: Call) -> bool:
    """Unlike a unique key, an idempotency key keeps referring to its task after a cancellation."""
    return call.key == "idempotency_key"


def may_have_lost_its_outcome(history: History, call: Call) -> bool:
    """Tasks run at least once, so a run that met a crash or a cancellation may be repeated."""
    return all(run.is_disturbed for run in history.runs if run.call == call and run.has_succeeded)


def was_tolerated(history: History, call: Call, completed_parents: set[str]) -> bool:
    """A retry need not repair a failure that a completed step has tolerated. A running step may still complete.

    The retry of an awaiting task restarts a cancelled step with its earlier arguments.
    """
    if any(parent.name in completed_parents for parent in history.parents_of(call)):
        return True
    is_awaited = any(parent.way == "awaits" for parent in history.parents_of(call))
    continuing = {run.call.name for run in history.runs if run.is_running or (is_awaited and run.is_disturbed)}
    steps = (history.succeeded | continuing) - history.handlers
    for evaluation in history.evaluations():
        if evaluation.outcomes[call.name] is Outcome.FAILED:
            before = Evaluation(history.case.workflow, {**evaluation.outcomes, call.name: Outcome.UNFINISHED})
            if steps & (evaluation.reached.keys() - before.reached.keys()):
                return True
    return False


def is_named_by_a_retry(workflow: Chain, call: Call) -> bool:
    """A handle names the only part of its workflow."""
    is_only_part = len(workflow.steps) == 1 and workflow.steps[0].handler is None
    return is_only_part and any(step.work == call for step in workflow.steps)


def is_ambiguous(workflow: Chain) -> bool:
    """Two forms keep a meaning that plain Python would not give them, so the test does not generate them.

    A group whose result is a member's result follows the outer group's policy, and is a list even if its members were
    skipped. An error handler that directly follows a tolerant group runs although the failure is tolerated.
    """
    for item in walk(workflow):
        match item:
            case Step(work=Group(failed="skip" | "keep"), handler=Call()):
                return True
            case Group(members=members, failed=policy):
                for *earlier, last in (member.steps for member in members):
                    if isinstance(last.work, Group) and (last.work.failed != policy or (earlier and policy != "stop")):
                        return True
    return False


def may_share_its_id(workflow: Chain) -> bool:
    """A workflow has the ID of its last step. If other callers share that step, ``app.workflow(id)`` rejects the ID."""
    last = workflow.steps[-1].work
    return isinstance(last, Call) and last.is_shared
