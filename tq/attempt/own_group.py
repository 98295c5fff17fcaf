"""Access to the running task's own group. Only a running member can add members to a closed group."""

from collections.abc import Awaitable
from typing import Protocol

AttemptRef = tuple[bytes, int]
"""The task ID and fence that identify a running attempt."""


class Call[H](Protocol):
    """A workflow, as created by ``task.task(...)``, ``then`` or ``group``."""

    def submit_by(self, task: AttemptRef) -> H: ...


class AsyncCall[H](Protocol):
    """A workflow that a running ``async def`` task can submit as a member of its own group."""

    def asubmit_by(self, task: AttemptRef) -> Awaitable[H]: ...


class OwnGroup:
    """The group that the running task belongs to, as returned by ``current().group``."""

    __slots__ = ("_task",)

    def __init__(self, task: AttemptRef) -> None:
        self._task = task

    def submit[H](self, call: Call[H]) -> H:
        """Submit a call as an additional member of the running task's group.

        The group then waits for the new member and includes its result. The member stays in the group even if this
        attempt fails. To keep a retry from adding it again, give it an ``idempotency_key``, or run a step before this
        call. This method also raises the exceptions of ``Workflow.submit``.

        Args:
            call: A call prepared with ``task.task(...)``, or any other workflow.

        Returns:
            The handle that the call's own ``submit`` would return.

        Raises:
            InvalidState: The task is not in a group, the group was cancelled, or this attempt has ended.
        """
        return call.submit_by(self._task)

    def asubmit[H](self, call: AsyncCall[H]) -> Awaitable[H]:
        """Add a task to the running task's group, from an ``async def`` task.

        This is the asynchronous form of ``submit``, and has the same effects and exceptions.

        Args:
            call: A call prepared with ``task.task(...)``, or any other workflow.

        Returns:
            An awaitable for the handle of the submitted call.
        """
        return call.asubmit_by(self._task)
