"""The handler for GET_VALUES, which reads a task's stored values and can wait for them to change."""

import attrs

from tq.broker.authz.authorization import Authorizer
from tq.broker.authz.queue_filter import check_task
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.model.enums import FINAL_STATES, Reason, State
from tq.protocol import messages as m
from tq.statemachine.attempts import values
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.views import queries
from tq.statemachine.views.task_view import queue_and_type


@attrs.frozen(eq=False)
class ValueHandlers:
    """The reads of stored values, which every node serves."""

    _replica: Replica
    _authorizer: Authorizer

    @handles(m.GetValues)
    def get_values(self, requester: Requester, message: m.GetValues) -> None:
        """Reply with a task's values. Wait first if the task is unfinished and the caller has already seen them."""
        replica, rid = self._replica, message.rid

        def respond() -> None:
            replica.chunked_replies.send(requester, rid, lambda: self._build_reply(requester, message))

        def on_wait_over(_has_changed: bool) -> None:
            requester.on_close.pop(rid, None)
            run_or_send_error(requester, rid, respond)

        def respond_or_wait() -> None:
            self._authorizer.charge_log_read(requester, message, lambda: self._find_holder_key(message.id))
            if message.wait_ms and not self._has_news(requester, message):
                requester.on_close[rid] = replica.waits.wait_for_values(message.id, message.wait_ms, on_wait_over)
            else:
                respond()

        replica.when_applied(requester, rid, message.min_index, respond_or_wait)

    def _find_holder_key(self, id: bytes) -> str | None:
        """Return the ID of the API key whose worker is running a task, or None."""
        task = read_task(self._replica.txn, id)
        if task is None or task.state is not State.RUNNING:
            return None
        return self._replica.machine.session_key(task.session)

    def _has_news(self, requester: Requester, message: m.GetValues) -> bool:
        task = self._load_task(requester, message.id)
        return task.state in FINAL_STATES or any(
            entry.version > message.after and message.name in (None, entry.name)
            for entry in values.read_directory(self._replica.txn, task)
        )

    def _build_reply(self, requester: Requester, message: m.GetValues) -> tuple[m.Message, int]:
        """Return the reply and the size of its values."""
        txn, task = self._replica.txn, self._load_task(requester, message.id)
        rows = values.read(txn, task, message.name)
        _queue, type_ = queue_and_type(txn, task)
        replaced_by = debounce.find_replacement(txn, task.id) if task.reason == Reason.REPLACED else None
        reply = m.ValuesReply(message.rid, self._replica.applied_index, type_, int(task.state), rows, replaced_by)
        return reply, sum([len(data) for _name, _version, _content_type, data in rows])

    def _load_task(self, requester: Requester, id: bytes) -> Task:
        check_task(self._replica.txn, requester, id)
        return queries.load_task(self._replica.txn, id)
