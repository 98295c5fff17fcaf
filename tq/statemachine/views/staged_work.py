"""Read-only questions about staged and discarded workflows (``workflows/staging.py``)."""

from __future__ import annotations

from collections.abc import Iterable
from uuid import UUID

from tq.model.enums import Reason, State
from tq.model.explain_facts import WireFacts
from tq.statemachine.limits import key_limits
from tq.statemachine.stored_text import HIDDEN_TASK, VisibilityCheck
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.workflows import dependency_edges, group, records, staging
from tq.statemachine.workflows.deadlocks import VISITS_MAX
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn
from tq.util.quantities import pluralize


def find_awaited_workflows(txn: ReadTxn, ids: Iterable[bytes]) -> list[bytes]:
    """Return the staged workflows without whose activation some of these tasks or groups cannot finish.

    The search also follows up to VISITS_MAX members, dependencies and predecessors under an order key.
    """
    found: dict[bytes, None] = {}
    visits = list(ids)
    visits_max = len(visits) + VISITS_MAX
    for id in visits:
        item = records.read_item(txn, id)
        if room := visits_max - len(visits):
            visits += _list_awaited(txn, item, room)
        if isinstance(item, Task) and item.limits is not None and not key_limits.has_order_turn(txn, item):
            holder = key_limits.find_order_holder(txn, item.limits.order)
            found |= dict.fromkeys(_list_staged(txn, None if holder is None else read_task(txn, holder)))
        found |= dict.fromkeys(_list_staged(txn, item))
    return list(found)


def _list_awaited(txn: ReadTxn, item: Task | Group | None, count_max: int) -> list[bytes]:
    if isinstance(item, Group) and item.state is State.RUNNING:
        return [row.id for row in group.read_members(txn, item.id, b"", count_max)]
    if isinstance(item, Task) and item.limits is not None and not key_limits.has_order_turn(txn, item):
        prefix = keys.limit_order(item.limits.order)
        return [id for _key, id in txn.scan_back(Table.KEYS, prefix, prefix + item.limits.order_position, 1)]
    if isinstance(item, Task) and item.state is State.WAITING:
        return [parent for parent, _condition in dependency_edges.unresolved_edges(txn, item)][:count_max]
    return []


def _list_staged(txn: ReadTxn, item: Task | Group | None) -> list[bytes]:
    if item is None or not (item.state is State.RUNNING if isinstance(item, Group) else item.reason == Reason.STAGED):
        return []
    workflow = records.find_creator(txn, item)
    return [workflow.id] if workflow and not workflow.cancellation and staging.is_staged(txn, workflow) else []


def explain_staged(txn: ReadTxn, task: Task, facts: WireFacts, is_visible: VisibilityCheck) -> str:
    """Describe why a staged task has not started."""
    workflow = records.find_creator(txn, task)
    if workflow is None or staging.is_discarding(txn, workflow.id):
        return "waiting: it is staged, and the broker is discarding its workflow, so it will not start"
    if not staging.is_staged(txn, workflow):
        return "waiting: it is staged, and the broker is activating the tasks of its workflow in order"
    owner = HIDDEN_TASK
    if is_visible is None or is_visible(workflow.owner):
        facts["staged_by"], owner = str(UUID(bytes=workflow.owner)), f"task {workflow.owner.hex()}"
    return f"waiting: it is staged until {owner} has submitted and reported the workflow that it returned"


def explain_returned(txn: ReadTxn, owner: Task, facts: WireFacts) -> str:
    """Return the clauses about a task's workflows that are staged, were discarded or may have repeated work."""
    clauses = ""
    if (staged := staging.read(txn, owner.id)) is not None:
        facts["staged_tasks"] = staged.task_count
        clauses += f"; its unreported workflow has {pluralize(staged.task_count, 'staged task')}"
    if (discarded := staging.read_discarded(txn, owner)).workflow_count:
        facts["discarded_workflows"], facts["discarded_tasks"] = discarded.workflow_count, discarded.task_count
        workflows = pluralize(discarded.workflow_count, "unreported workflow")
        clauses += f"; the broker has discarded {workflows} with {pluralize(discarded.task_count, 'task')}"
    if staging.has_repeated_workflow(txn, owner):
        facts["has_repeated_workflow"] = True
        clauses += "; it has submitted a new workflow after an earlier one could start, so calls may run twice"
    return clauses
