"""Notes about the rest of a workflow, for the commands that act on one of its steps.

``tq cancel ID`` lists the steps that it has not stopped. ``tq retry ID`` and ``tq explain`` name the task that has
returned the step's workflow and has failed, because a retry of only the step does not resume it.
"""

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from tq.cli.console import escape_line, print_message
from tq.client.whole_workflows import count_unfinished
from tq.diagnosis.tasks import advise
from tq.errors import InvalidState, NotFound, PermissionDenied, TqError
from tq.model.enums import NO_PARTS
from tq.util.quantities import pluralize
lazy from tq.client.models import TaskInfo
lazy from tq.client.operations.workflows import WorkflowInfo
lazy from tq.client.sync_client import Client

IDS_CHECKED_MAX: Final = 20
STEPS_SHOWN_MAX: Final = 5
LOOKUP_TIMEOUT_S: Final = 3.0
NESTING_MAX: Final = 20


def print_continuing_steps(client: Client, states: Mapping[str, str]) -> None:
    """Print a note for each workflow that continues. ``states`` has each task's state after its cancellation."""
    notes, is_partial = _collect_notes(_build_continuing_notes(client, states))
    for note in notes:
        print_message(note)
    if notes and (is_partial or len(states) > IDS_CHECKED_MAX):
        print_message("not all IDs were checked, so other workflows may continue too")


def _collect_notes(source: Iterator[str]) -> tuple[list[str], bool]:
    """Return the notes that ``source`` yields in time, and whether it is still looking for more.

    The command has already succeeded, so a lookup that fails or takes too long only omits its note.
    """
    notes: list[str] = []

    def collect() -> None:
        with suppress(TqError):
            for note in source:
                notes.append(note)

    # A client's timeout limits each request, but reading a long chain takes many. Closing the client ends the thread.
    lookup = threading.Thread(target=collect, name="tq-workflow-lookup", daemon=True)
    lookup.start()
    lookup.join(LOOKUP_TIMEOUT_S)
    is_partial = lookup.is_alive()
    return notes.copy(), is_partial


def _build_continuing_notes(client: Client, states: Mapping[str, str]) -> Iterator[str]:
    seen: set[str] = set()
    for id in islice(states, IDS_CHECKED_MAX):
        if id in seen:
            continue
        try:
            workflow = client.workflow(id, enclosing=True)
            if workflow.steps[0].id in seen:
                continue
            seen.update(step.id for step in workflow.steps)
            steps = _find_continuing(client, workflow, states)
        except NotFound, InvalidState, PermissionDenied:  # The task is in no workflow that this key may read.
            continue
        if steps:
            yield _format_continuing_note(id, steps, has_command=_can_cancel(client, workflow))


def _find_continuing(client: Client, workflow: WorkflowInfo, states: Mapping[str, str]) -> list[TaskInfo]:
    """Return the unfinished steps, without those that are stopping or will be skipped because of a cancellation."""
    has_running_group = any(step.members is not None and not step.ended for step in workflow.steps)
    stopping = [id for id, state in states.items() if state == "cancelling"] if has_running_group else []
    step_ids = {step.id for step in workflow.steps}
    stopping_in = [_find_outermost(client, id) for id in stopping[:IDS_CHECKED_MAX] if id not in step_ids]
    continuing, is_blocked = [], False
    for step in workflow.steps:
        if step.ended:
            # The broker skips the rest of a long chain in several log entries.
            is_tolerated = step.state == "dead" and step.id in workflow.tolerant_groups
            is_blocked |= step.state != "completed" and not is_tolerated
        elif step.id in states or step.cancelling:
            is_blocked = True
        elif step.members is None:
            if not (is_blocked and step.state == "waiting"):
                continuing.append(step)
        else:
            stopping_count = stopping_in.count(step.id)
            # A member that waits may do so for the cancelled task, and is then about to be skipped.
            doubtful_count = step.members.get("waiting", 0) if is_blocked or stopping_count else 0
            if count_unfinished(step.members) > stopping_count + doubtful_count:
                continuing.append(step)
            if (stopping_count or step.members.get("failed")) and step.id not in workflow.tolerant_groups:
                is_blocked = True
    return continuing


def _find_outermost(client: Client, id: str) -> str:
    """Return the ID of the outermost group around a task or group, or its own ID if it is not a member."""
    while (group := client.get(id, parts=NO_PARTS).group) is not None:
        id = group
    return id


def _can_cancel(client: Client, workflow: WorkflowInfo) -> bool:
    """Return whether the broker can identify the workflow, which it cannot if its last step is shared or purged."""
    try:
        return workflow.returned_by is not None or client.workflow(workflow.id).steps[0].id == workflow.steps[0].id
    except NotFound, InvalidState:
        return False


def _format_continuing_note(id: str, steps: list[TaskInfo], *, has_command: bool) -> str:
    verb = "continues" if len(steps) == 1 else "continue"
    lines = [f"{id} is part of a workflow, in which {pluralize(len(steps), 'step')} {verb}:"]
    lines += [f"  {step.id}  {step.state}  {escape_line(step.type)}" for step in steps[:STEPS_SHOWN_MAX]]
    if len(steps) > STEPS_SHOWN_MAX:
        lines.append(f"  and {len(steps) - STEPS_SHOWN_MAX:,} more")
    if has_command:
        lines.append(f"to cancel the whole workflow, run `tq cancel --workflow {id}`")
    return "\n".join(lines)


# ---- Failed owners ----


def suggest_owner_retries(client: Client, ids: Sequence[str]) -> list[str]:
    """Return a note for each failed task that has returned the workflow of one of the first few ``ids``."""
    notes, _is_partial = _collect_notes(_build_owner_notes(client, ids))
    return notes


def _build_owner_notes(client: Client, ids: Sequence[str]) -> Iterator[str]:
    seen: set[str] = set()
    for id in islice(ids, IDS_CHECKED_MAX):
        if owners := list(islice(_iter_failed_owners(client, id), NESTING_MAX)):
            step, owner, state = owners[-1]
            if owner not in seen:
                seen.add(owner)
                yield str(advise("failed_owner", {}, owner=owner, state=state, step=step))


def _iter_failed_owners(client: Client, id: str) -> Iterator[tuple[str, str, str]]:
    """Yield a step's ID, and the ID and state of the failed task that has returned it, from the inside out."""
    try:
        while (owner := client.workflow(id, enclosing=True).returned_by) is not None:
            info = client.get(owner, parts=NO_PARTS)
            if not info.ended or info.state == "completed":
                return
            yield id, owner, info.state
            id = owner
    except NotFound, InvalidState, PermissionDenied:  # The task is in no workflow that this key may read.
        return
