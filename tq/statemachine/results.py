"""What applying a command answers, and the effects it has outside of the store.

Plain tuples and lists of CBOR types where a batch may hold a thousand of them, so that the broker can put
them into a reply as they are.

SubmitItem
    ``0``: created and pending (the common case), or
    ``[outcome, state, id, error]``: outcome a ``SubmitOutcome``; state of the task it speaks of, or None; id of
    that task (the holder's, where an idempotency or unique key hit); error in ``tq.errors.to_wire`` form, or None.
ReportItem (of a checkpoint, too)
    ``0`` applied · ``1`` already · or ``[2, state | None]`` stale, with the state the task has now (None: unknown id).
    A complete that beat a cancel is plain ``0``.
Grant
    ``[spec, attempt, crashes, fence, lease_ms, timeout_ms | None, deadline_ms | None]`` (deadline absolute in log
    time), and behind it, if there is one, the checkpoint of an earlier attempt. Of a task that takes results of others:
    the checkpoint or None, and its inputs, ``(parent, what for)`` each (``inputs.py``).
CancelItem, RetryItem, PurgeItem
    ``[state | None, error | None]``: state after the command (for a purged task the one it ended in).
JobStatus
    A map, see ``Job.status`` in ``jobs.py``; of one that JOB_START began
    ``[operation, verb, done, matched, finished]``.
QueueSettings
    a map with every setting, see ``tq.statemachine.queues.queue_settings``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from tq.model.enums import EventKind
from tq.statemachine.event_batch import EventBatch

QUEUE_EVENTS: Final = frozenset({EventKind.QUEUE_PAUSED, EventKind.QUEUE_RESUMED, EventKind.QUEUE_SET})
GROUP_EVENTS: Final = frozenset(
    {EventKind.GROUP_CREATED, EventKind.GROUP_ENDED, EventKind.GROUP_RESUMED, EventKind.GROUP_PURGED}
)
NO_TASK: Final = bytes(16)
NO_TYPE: Final = -1
NO_QUEUE: Final = -1


@attrs.frozen
class ApplyResult:
    """What ``apply`` returns.

    answers: one per command, or a TqError for a command that is refused as a whole.
    events: ``(EventKind, id, queue number, type number, fence, extra)`` each, in order; the n-th is event (index, n).
        ``extra`` depends on the kind: the end's reason, the wait in ms, the attempt's error ..., or None.
        Those of a queue (QUEUE_EVENTS) have NO_TASK, NO_TYPE and fence 0; those of a group its id, NO_QUEUE, NO_TYPE
        and fence 0.
    ready: ``{(queue number, type number): tasks that can be claimed now and could not before}``, for the leader's
        parked claims: they entered pending, or their queue was resumed.
    granted_runs: ``[(session, first fence, ids)]`` leases begun, a fence each. released: ``[(id, fence)]`` leases over,
        for whatever reason.
    cancels: ``[(id, fence, session, grace_ms)]`` running tasks to be told.
    sessions_opened, sessions_ended: session ids.
    keys_changed: ids of keys of clients that ended, or whose secret did.
    notes_changed: keys of notes that were written.
    """

    index: int
    time_ms: int
    responses: list[object]
    events: EventBatch
    ready: dict[tuple[int, int], int]
    grant_runs: list[tuple[bytes, int, Sequence[bytes]]]
    released: list[tuple[bytes, int]]
    cancels: list[tuple[bytes, int, bytes, int]]
    sessions_opened: list[bytes]
    sessions_ended: list[bytes]
    api_keys_changed: Sequence[str] = ()
    values_changed: Sequence[str] = ()

    @property
    def granted(self) -> list[tuple[bytes, int, bytes]]:
        """``(id, fence, session)`` of each lease begun."""
        return [(id, fence, session) for session, first, ids in self.grant_runs for fence, id in enumerate(ids, first)]
