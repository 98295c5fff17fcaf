"""Tells a worker which of its tasks another release could take over, so that it does not dwell on a mismatch."""

from __future__ import annotations

from typing import Any

from tq.model.positions import GRANT_SPEC, GRANT_STEP_LOG
from tq.model.task_spec import parse
from tq.protocol.grants import StepLogPage
from tq.statemachine.attempts.fallback import FallbackIndex
from tq.statemachine.durable import step_log
from tq.store.txn import ReadTxn


def mark_handovers(txn: ReadTxn, fallbacks: FallbackIndex, session: bytes, grants: list[Any]) -> None:
    """Set ``can_hand_over`` in the step histories that ``attach_inputs`` has added to these grants.

    A paused task is not marked. Its tries are patient, so that code that was only slow still recovers.
    """
    for grant in grants:
        if len(grant) > GRANT_STEP_LOG and grant[GRANT_STEP_LOG] is not None:
            page, spec = StepLogPage.decode(grant[GRANT_STEP_LOG]), parse(grant[GRANT_SPEC])
            header = step_log.read_header_of(txn, spec.id)
            route = fallbacks.choose_route(session, spec.queue, spec.type, header.handovers)
            if not page.pause_tries and (route is not None or (header.may_return and session in fallbacks.workers)):
                grant[GRANT_STEP_LOG] = list(page._replace(can_hand_over=True))
