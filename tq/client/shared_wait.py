"""Lets any number of waits for a task share one request, when the connection has no room for their own.

``ClientCore`` postpones these calls, its *members*, and sends one only to read a state when its time is running out.
Meanwhile, one WAIT_TASKS request at a time covers all of them. The broker keeps the IDs between requests, so each is
sent once. A fault in this request can therefore delay a member, but cannot fail it.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from tq import limits
from tq.client.requests import Call, RequestFactory
from tq.model.enums import PART_HISTORY, PART_RESULT
from tq.protocol import messages as m

PARTS_OUTCOME: Final = PART_RESULT | PART_HISTORY
JOIN_MS: Final = 100
"""How long a request waits at the broker, which is how long a new member may have to wait for the next one."""
REFUSED_MS: Final = 60_000

Outcome = tuple[Call, m.WaitReply | None]
"""A member and its reply, or None if it must now send its own request."""


class SharedWait:
    """The members, and what the broker knows of them. ``call`` is the pending or unread request."""

    def __init__(self) -> None:
        self.call: Call | None = None
        self._requests: dict[Call, m.WaitTask] = {}
        self._members: dict[bytes, dict[Call, None]] = {}
        self._unsent: dict[bytes, None] = {}
        self._sent: set[bytes] = set()  # It includes the tasks of members that have left.
        self._position: int | None = None
        self._refused_until_ms = 0

    def join(self, call: Call, request: m.Message, now_ms: int) -> bool:
        """Add a call if it waits for a task's outcome and the broker supports that. Return whether it was added."""
        if not isinstance(request, m.WaitTask) or request.parts != PARTS_OUTCOME or now_ms < self._refused_until_ms:
            return False
        self._requests[call] = request
        self._members.setdefault(request.id, {})[call] = None
        if request.id not in self._sent:
            self._unsent[request.id] = None
        return True

    def leave(self, call: Call) -> None:
        if (request := self._requests.pop(call, None)) is None:
            return
        calls = self._members[request.id]
        del calls[call]
        if not calls:
            del self._members[request.id]
            self._unsent.pop(request.id, None)

    def take_outcomes(self, now_ms: int) -> list[Outcome]:
        """Return the members that the last request has served, if it has ended. The caller must make them leave."""
        if self.call is None or not self.call.done:
            return []
        reply, self.call = self.call.reply, None
        if not isinstance(reply, m.WaitTasksReply):  # The node has too many watches.
            self._refused_until_ms = now_ms + REFUSED_MS
            self._restart()
            return [(call, None) for call in self._requests]
        outcomes: list[Outcome] = []
        for id, view in reply.tasks:
            self._sent.discard(id)
            for call in self._members.get(id, ()):
                request = self._requests[call]
                # An older view may precede a retry that the caller has already seen.
                is_usable = view is not None and reply.index >= request.min_index
                outcomes.append((call, m.WaitReply(request.rid, reply.index, True, view) if is_usable else None))
        self._position = reply.rid if self._sent else None
        if reply.is_lost or len(self._sent) > 2 * len(self._members) + limits.BATCH_TASKS_MAX:
            self._restart()
        return outcomes

    def next_request(self, read_index: Callable[[], int]) -> RequestFactory | None:
        """Return the request that must be started as ``call`` now, if any."""
        if self.call is not None or not self._members:
            return None
        ids = list(islice(self._unsent, limits.BATCH_TASKS_MAX))
        for id in ids:
            del self._unsent[id]
        self._sent.update(ids)
        fields = ids, 0 if self._unsent else JOIN_MS, limits.WATCH_REPLY_TASKS_MAX, PARTS_OUTCOME, True, self._position
        return lambda rid: m.WaitTasks(rid, *fields, read_index())

    def take_unneeded(self) -> Call | None:
        """Return the pending request if all members have left."""
        call = None
        if not self._members:
            call, self.call = self.call, None
            self._restart()
        return call

    def _restart(self) -> None:
        self._sent, self._unsent, self._position = set(), dict.fromkeys(self._members), None
