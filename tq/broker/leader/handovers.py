"""Tells a worker which of its tasks another release could take over, so that it does not dwell on a mismatch."""

from __future__ import annotations

from typing import Any, Final

from tq.model.enums import RUN_HEADER
from tq.model.positions import GRANT_STEP_LOG
from tq.model.task_spec import parse
from tq.protocol.grants import GrantRow, StepLogPage
from tq.statemachine.attempts.fallback import FallbackIndex
from tq.statemachine.durable import step_log
from tq.statemachine.views.queries import log_time_ms
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_RUN_HEADER_BYTES: Final = RUN_HEADER.encode()


def mark_handovers(txn: ReadTxn, fallbacks: FallbackIndex, session: bytes, grants: list[Any]) -> list[Any]:
    """Return the grants with ``can_hand_over`` set in the step histories that ``attach_inputs`` has added.

    A paused task is not marked. Its tries are patient, so that code that was only slow still recovers. A task
    that has just continued as new gets an empty history, because its arguments alone can be a mismatch.
    """
    marked = list(grants)  # The response is shared, so it must not be modified.
    for number, grant in enumerate(grants):
        row = GrantRow(*grant)
        if row.step_log is None and _RUN_HEADER_BYTES not in row.spec:  # This avoids parsing most specs.
            continue
        spec = parse(row.spec)
        if row.step_log is not None:
            page = StepLogPage.decode(row.step_log)
        elif txn.get(Table.KEYS, keys.original_content(spec.id)) is not None:  # Only `continue_as_new` stores this.
            page = StepLogPage(log_time_ms(txn), [], None)
        else:
            continue
        header = step_log.read_header_of(txn, spec.id)
        route = fallbacks.choose_route(session, spec.queue, spec.type, header.handovers)
        if not page.pause_tries and (route is not None or (header.may_return and session in fallbacks.workers)):
            history = list(page._replace(can_hand_over=True))
            marked[number] = [*row[:GRANT_STEP_LOG], history, *grant[GRANT_STEP_LOG + 1 :]]
    return marked
