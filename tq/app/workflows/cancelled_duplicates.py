"""Warns if a member's key refers to a cancelled task, which a tolerant group would omit without an error."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from tq.app.effects import Effects, client_call
from tq.app.interfaces import AppInterface
from tq.app.workflows.nodes import Nodes, Role, TaskNode, is_tolerant
from tq.client.models import Submitted
from tq.client.sync_client import Client
from tq.errors import TqError
from tq.util.submission_log import get_submission_logger

CHECKED_MAX: Final = 5
_MESSAGE: Final = (
    "a group's call of %s will not run, because its key or ID refers to the cancelled task %s. The workflow continues "
    "without its result. Retry the cancelled workflow instead of submitting it again, or use new keys."
)


def warn_about_cancelled_members(
    app: AppInterface, nodes: Nodes, ids: Sequence[str], outcomes: Sequence[Submitted]
) -> Effects[None]:
    suspects = [
        (outcome.state == "running", outcome.id, node.name)
        for node, id, outcome in zip(nodes, ids, outcomes, strict=False)
        if outcome.outcome == "duplicate" and outcome.state in ("cancelled", "running")
        # A resent or replayed submission finds its own tasks.
        if isinstance(node, TaskNode) and node.role is Role.MEMBER and (node.explicit_id or outcome.id != id)
    ]
    if not suspects or not any(map(is_tolerant, nodes)):
        return
    # The outcome does not show that a running task is stopping, or that the submission has restarted a cancelled one.
    with suppress(TqError):  # The submission has succeeded, so a failed check must not raise.
        for _is_running, id, name in sorted(suspects)[:CHECKED_MAX]:
            info = yield from client_call(app, Client.get, id, parts=0)
            if info.cancelling or (info.state == "cancelled" and info.replaced_by is None):
                get_submission_logger("tq.app").warning(_MESSAGE, name, id)
                return
