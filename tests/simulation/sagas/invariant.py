"""The guarantee of ``wait_for_cleanup``, checked against the provider's ledger and the tasks' end times."""

from collections.abc import Iterator
from itertools import groupby

from tests.simulation.sagas.hosting import Effect, UnlockError, key_of, order_of
from tq.client.models import TaskInfo


def find_violations(tasks: list[TaskInfo], ledger: list[Effect]) -> Iterator[tuple[str, str]]:
    """Yield the name of each broken rule, with a description. All tasks must have finished."""
    failed_undos = {task.tags[0] for task in tasks if task.type == "delete" and task.state != "completed"}
    for saga in tasks:
        verbs = [verb for verb, path in ledger if saga.type == "saga" and path == saga.tags[0]]
        # As in Python, the error of the `finally` block becomes the task's own, and it can use up the attempts.
        has_failed_to_unlock = saga.reason == "attempts" and saga.error[0].endswith(UnlockError.__name__)
        if "unlock" in verbs:
            is_locked = "enter" in verbs[verbs.index("unlock") :]
        else:
            is_locked = "enter" in verbs and not has_failed_to_unlock
        if is_locked:
            yield "locked", f"the {saga.state} saga {saga.tags[0]} has the effects {verbs}"
        if saga.type != "saga" or saga.state == "completed":
            continue
        path = saga.tags[0]
        if saga.error and saga.error[0] == "NameError":
            yield "bug", f"saga {path} failed instead of pausing"
        for task in tasks:
            if task.tags[0].startswith(f"{path}/") and task.ended_at > saga.ended_at:
                yield "outlived", f"{task.type} {task.tags[0]} finished after the {saga.state} saga {path}"
        effects = [effect for effect in ledger if effect.path.startswith(f"{path}/r")]
        for resource, verb in {effect.path: effect.verb for effect in effects}.items():
            if verb == "create" and resource not in failed_undos:
                yield "leaked", f"{resource} still exists"
        deleted = [effect.path for effect in effects if effect.verb == "delete"]
        if deleted != sorted(deleted, reverse=True):
            yield "order", f"saga {path} deleted {deleted}"
    for key in sorted({key_of(effect.path) for effect in ledger}):
        orders = [order for order, _ in groupby(order_of(path) for _verb, path in ledger if key_of(path) == key)]
        if orders != sorted(orders):
            yield "overlap", f"{key} was changed by the orders {orders}"
