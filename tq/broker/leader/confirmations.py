"""Decides when the leader withholds a claim's grants until the worker *confirms* the claim by repeating it.

An idle worker can be lost while its connections stay open. If it is granted a last attempt whose timeout ends before
the lease, the task would be dead without having run. Silence does not prove that a task has not started, because a
handler can hold the GIL. Withheld grants cannot have started, so ``lost_attempts.py`` counts a crash for them.

Rejected alternative: a new field in the grant. An older follower that relays the reply would reject it.
"""

from __future__ import annotations

from typing import Any, Final

from tq.errors import Backpressure
from tq.protocol.grants import CONFIRM_DETAIL, GrantRow, decode_grants
from tq.statemachine.tasks import task as t
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn

CONFIRM_AFTER_MS: Final = 100
"""A claim that has waited less shows that its worker is alive, so a busy worker needs no further request."""


def needs_confirmation(txn: ReadTxn, grants: list[Any], waited_ms: int) -> bool:
    return waited_ms >= CONFIRM_AFTER_MS and any(_dies_at_timeout(txn, grant) for grant in decode_grants(grants))


def confirmation_request() -> Backpressure:
    return Backpressure("repeat this claim to receive its tasks", retry_after=0, detail={CONFIRM_DETAIL: True})


def _dies_at_timeout(txn: ReadTxn, grant: GrantRow) -> bool:
    if grant.timeout_ms is None or grant.timeout_ms > grant.lease_ms:
        return False
    task = t.read_task(txn, queries.id_of_spec(grant.spec))
    return task is not None and grant.attempt >= task.attempts_max
