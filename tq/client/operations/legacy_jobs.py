"""Jobs with a broker of the first release, or while some nodes still are: it retries and purges by
filter, and the rest is done from here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq import limits
from tq.client import decode
from tq.client.core import RequestFactory
from tq.client.effects import Operation
from tq.client.ids import to_text
from tq.client.models import DryRun, Job, TaskInfo
from tq.client.operations.base import BaseOperations
from tq.errors import ProtocolError, WaitTimeout
from tq.model.enums import FINAL_STATE_NAMES, STATE_NAMES, State
from tq.protocol import messages as m

PAGE_SIZE: Final = limits.LIST_TASKS_MAX
WireFilter = dict[str, Any]
"""A filter, as on the wire."""


def apply_cutoff(asked: WireFilter, verb: str, as_of_ms: int) -> WireFilter:
    """And nothing that came later."""
    field = "created_before_ms" if verb == "cancel" else "ended_before_ms"
    return {**asked, field: min(as_of_ms + 1, asked.get(field, as_of_ms + 1))}


def job_request(operation: bytes, verb: str, asked: WireFilter, most: int | None, delay_ms: int) -> RequestFactory:
    """Begins a retry or purge, and sent again tells how far it is."""
    if verb == "retry":
        return lambda rid: m.RetryTasks(rid, operation, None, asked, most, delay_ms)
    return lambda rid: m.PurgeTasks(rid, operation, None, asked, most)


def decode_job(reply: Any) -> Job:
    if not isinstance(reply, m.BulkReply) or reply.job is None:
        raise ProtocolError("the broker's response is missing the status of the bulk operation")
    return Job.of(reply.job)


def cancel_matching(
    asking: BaseOperations,
    operation: bytes,
    asked: WireFilter,
    most: int | None,
    grace_ms: int,
    progress: Callable[[Job], None] | None,
    end_ms: int | None,
) -> Operation[Job]:
    """The newest first: what is submitted meanwhile is newer, so there is an end."""
    job = Job(to_text(operation), "cancel", 0, 0, False)
    cursor: bytes | None = None
    while not job.finished:
        ids, cursor = yield from _fetch_page(asking, {"state": "live", **asked}, cursor)
        wanted = [info.id for info in ids if info.state not in FINAL_STATE_NAMES][
            : None if most is None else most - job.done
        ]
        states = yield from _cancel_batch(asking, [bytes.fromhex(id.replace("-", "")) for id in wanted], grace_ms)
        asked_to_stop, cancelled = states.count(State.RUNNING), states.count(State.CANCELLED)
        done = job.done + asked_to_stop + cancelled
        job = Job(
            job.operation, "cancel", done, job.matched + len(wanted), cursor is None or done == most,
            asked=job.asked + asked_to_stop,
        )  # fmt: skip
        if progress is not None:
            progress(job)
        if not job.finished and end_ms is not None and asking.clock.monotonic_ms() >= end_ms:
            raise WaitTimeout(
                f"the bulk cancellation timed out after cancelling {job.done} tasks. Repeat it to cancel the rest.",
                detail={"done": job.done},
            )
    return job


def count_matching(asking: BaseOperations, verb: str, asked: WireFilter, most: int | None) -> Operation[DryRun]:
    end_ms = asking.clock.monotonic_ms() + limits.DRY_RUN_MS
    states = {name for name in STATE_NAMES if (name in FINAL_STATE_NAMES) is (verb != "cancel")}
    if verb == "retry":
        states.discard("completed")
    found, first, cursor = 0, list[TaskInfo](), None
    while True:
        tasks, cursor = yield from _fetch_page(asking, asked, cursor)
        touched = [info for info in tasks if info.state in states]
        found += len(touched)
        first += touched[: limits.DRY_RUN_SAMPLE_TASKS - len(first)]
        if most is not None and found >= most:
            return DryRun(verb, most, False, tuple(first[:most]))
        if cursor is None or asking.clock.monotonic_ms() >= end_ms:
            return DryRun(verb, found, cursor is not None, tuple(first))


def _fetch_page(
    asking: BaseOperations, asked: WireFilter, cursor: bytes | None
) -> Operation[tuple[list[TaskInfo], bytes | None]]:
    reply = yield from asking.request(
        lambda rid: m.ListTasks(rid, asked, PAGE_SIZE, cursor, asking.read_index()), m.ListReply, None
    )  # fmt: skip
    return [decode.task_info(row, reply.index) for row in reply.tasks], reply.cursor


def _cancel_batch(asking: BaseOperations, ids: list[bytes], grace_ms: int) -> Operation[list[Any]]:
    """The state of each after it."""
    if not ids:
        return []
    reply = yield from asking.request(lambda rid: m.CancelTask(rid, ids, grace_ms), m.CancelReply, None)
    return [state for state, _error in reply.items]
