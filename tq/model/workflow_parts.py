"""How a submission describes the workflow that it belongs to, and marks the parameter names of a task's inputs.

A workflow's *parts* are its steps and error handlers: the tasks and groups that are not inside one of its groups. They
are numbered in dependency order. ``tq/statemachine/workflows/records.py`` describes what the broker stores.
"""

import enum
from typing import Any, Final, NamedTuple

from tq import limits

BATCH_PARTS_MAX: Final = limits.BATCH_TASKS_MAX + limits.BATCH_GROUPS_MAX
PARTS_MAX: Final = 1 << 31
DELEGATED_STRICT_GROUP: Final = "=!"
"""The parameter under which a task receives its returned group if any failed member must fail the task."""
SKIP_FAILED_MARKER: Final = "*"
KEEP_FAILED_MARKER: Final = "+"
DELEGATED_MARKER: Final = "="
"""Replaces a parameter name to mark the input as the result of a workflow that the task returned.

If that workflow ends in a group, one of the ``GROUP_MARKERS`` may follow.
"""
GROUP_MARKERS: Final = SKIP_FAILED_MARKER + KEEP_FAILED_MARKER
"""The prefixes of a parameter name that receives a group's results. Failed members are skipped or kept as errors."""


class PartRole(enum.IntEnum):
    """The role of a part. A group that tolerates failed members has the role of its policy instead of STEP."""

    STEP = 0
    ERROR_HANDLER = 1
    SKIPS_FAILED = 2
    KEEPS_FAILED = 3


class WorkflowBatch(NamedTuple):
    """The place of one request in its workflow.

    Attributes:
        workflow: The ID under which the broker records the workflow. It is the same in all of the workflow's requests.
        first_number: The number of parts in earlier requests.
        parts: ``[position, role]`` for each part that this request adds. Positions count its tasks, then its groups.
        is_last: Whether the request completes the submission.
        owner: ``[task ID, fence]`` of the attempt that has returned the workflow, or None.
    """

    workflow: bytes
    first_number: int
    parts: list[list[int]]
    is_last: bool
    owner: list[Any] | None


class PlanRequest(NamedTuple):
    """Asks the broker to store a request as part of a plan (``tq/statemachine/workflows/plans.py``).

    Attributes:
        plan: A new ID for each upload.
        number: How many of the plan's requests the broker has accepted.
        exports: The positions of the tasks and groups to which later requests refer.
    """

    plan: bytes
    number: int
    exports: list[int]


class RetryCursor(NamedTuple):
    """The progress of a workflow's retry, which examines the parts from the last one and then restarts them in order.

    Attributes:
        number: While examining, the parts from this number on are done. While restarting, those before it are.
    """

    is_restarting: bool
    number: int
