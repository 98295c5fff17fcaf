"""Warns if a promise's key is reused for another question, because the value of the first one then answers both."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tq.app.definition import TaskCall
from tq.app.duplicates import has_same_call
from tq.app.effects import Effects, client_call
from tq.app.interfaces import AppInterface
from tq.client.models import Submitted, TaskInfo
from tq.client.specs import TaskSpec
from tq.client.sync_client import Client
from tq.errors import TqError
from tq.model.enums import PART_PAYLOAD, PROMISE_KEY_HEADER
from tq.util.submission_log import get_submission_logger

CHECKED_MAX: Final = 10  # Per submission, because each check is a request.
CHECK_TIMEOUT_S: Final = 2.0


def check_questions(
    app: AppInterface, specs: Sequence[TaskSpec], calls: Sequence[TaskCall | None], outcomes: Sequence[Submitted]
) -> Effects[None]:
    """Compare the question of each promise that already existed with the new one. This never fails the submission."""
    repeated = [
        (spec, call, outcome)
        for spec, call, outcome in zip(specs, calls, outcomes, strict=False)
        if spec.promise and outcome.outcome == "duplicate" and call is not None and call.kwargs
    ]
    for spec, call, outcome in repeated[:CHECKED_MAX]:
        try:
            promise = yield from client_call(app, Client.get, outcome.id, parts=PART_PAYLOAD, timeout=CHECK_TIMEOUT_S)
            is_reused = promise.payload != spec.payload and _has_other_arguments(promise, call)
        except (TqError, OSError):  # The promise cannot be read, or the codec has an outage.
            return
        if is_reused:
            get_submission_logger("tq.app").warning(
                "tq: the key %r of the promise %s (%s) was already used for another question, and one value answers "
                "both. If each question needs its own answer, give each its own key, or use no key.",
                promise.headers.get(PROMISE_KEY_HEADER),
                promise.type,
                promise.id,
            )


def _has_other_arguments(promise: TaskInfo, call: TaskCall) -> bool:
    # A promise has no arguments if its value was supplied before anyone requested it.
    return not has_same_call(promise, call) and not has_same_call(promise, TaskCall(call.definition, (), {}))
