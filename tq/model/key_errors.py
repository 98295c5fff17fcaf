"""Recognizes the errors about a task's keys that need special handling."""

from tq.errors import Conflict, InvalidRequest, TqError, Unsupported
from tq.model.task_spec import UNIQUE_CANCEL

KEY_MISTAKE = "is_key_mistake"
"""The entry in an error's ``detail`` which marks a key that the code must spell differently."""


def is_key_conflict(error: BaseException) -> bool:
    """Return whether the cluster cannot honour a submission's unique key at present. The submission repeats nothing.

    Either the key's holder cannot do its work or be cancelled, or the cluster is too old for the key's policy.
    """
    return isinstance(error, (Conflict, Unsupported)) and error.detail.get("field") == "unique"


def explain_unsupported_policy(error: TqError) -> TqError:
    """Return a broker's error, or a clearer one if it is how log format 14 rejects ``Unique(overlap="cancel")``."""
    if (error.detail.get("field"), error.detail.get("value")) != ("unique.during", str(UNIQUE_CANCEL)):
        return error
    return Unsupported(
        'the cluster does not support `Unique(overlap="cancel")` yet, so it has neither submitted nor cancelled a '
        "task. Upgrade all nodes to tq 0.16.0 or later, and wait until `tq cluster-status` shows log format 15. To "
        "skip that wait, restart each node with `cluster.downgrade_window_ms = 0`",
        detail={"field": "unique"},
    )


def is_key_mistake(error: BaseException) -> bool:
    """Return whether a key was rejected as an enum member or a template, which only a change of the code can fix."""
    return isinstance(error, InvalidRequest) and bool(error.detail.get(KEY_MISTAKE))
