"""Bulk forms of the requests that take only one task. They overlap their round trips."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from tq.client.effects import AwaitReply, Operation, StartRequest, bind_request, expect_reply
from tq.client.ids import to_bytes
from tq.client.operations.base import BaseOperations
from tq.errors import InvalidState, NotFound
from tq.model.views import TaskView
from tq.protocol import messages as m

IN_FLIGHT_MAX: Final = 200


class UndecodedTask(NamedTuple):
    """The arguments of ``decode.task_info``."""

    view: TaskView
    log_index: int


class PipelinedOperations(BaseOperations):
    def _get_many(self, ids: Sequence[str], parts: int) -> Operation[list[UndecodedTask | None]]:
        """Return each task, or None if it does not exist. The caller decodes only what it needs."""
        raw_ids = [to_bytes("ids", id) for id in ids]
        replies = yield from self._request_each(
            raw_ids, lambda rid, id: m.GetTask(rid, id, parts, self.read_index(), False), m.GetReply
        )
        return [None if reply is None else UndecodedTask(reply.task, reply.index) for reply in replies]

    def _try_postpone(self, ids: Sequence[str], seconds: int) -> Operation[None]:
        """Delay those of the tasks that ``update`` accepts."""
        updates = [(self.new_id(), to_bytes("ids", id), seconds * 1000, None, None) for id in ids]
        yield from self._request_each(updates, lambda rid, fields: m.UpdateTask(rid, *fields), m.UpdateReply)

    def _request_each(
        self, items: Sequence[Any], make: Callable[[int, Any], m.Message], reply_class: type[m.Message]
    ) -> Operation[list[Any]]:
        replies: list[Any] = []
        for start in range(0, len(items), IN_FLIGHT_MAX):
            calls, deadline_ms = [], self.deadline_ms(None)
            for item in items[start : start + IN_FLIGHT_MAX]:
                calls.append((yield StartRequest(bind_request(item, make), deadline_ms)))
            for call in calls:
                try:
                    replies.append(expect_reply((yield AwaitReply(call)), reply_class))
                except InvalidState, NotFound:
                    replies.append(None)
        return replies
