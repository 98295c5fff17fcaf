"""The broker's part of an erasure, whose rounds the client drives (``tq/client/operations/erasure.py``).

The leader audits the erasure, and checks all queues for what is left. An API key that is restricted to some queues
thereby learns that the owner has work in others, and nothing more. Otherwise, its erasure would succeed wrongly.
"""

from collections.abc import Generator, Iterator
from functools import partial
from typing import Final

import attrs

from tq import limits
from tq.auth.permissions import QueueScope
from tq.broker.authz.auditing import Auditor
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.replica import Replica
from tq.errors import PermissionDenied, Unsupported
from tq.model.owners import drops_owners, owner_tag
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine.log_formats import OWNERS_FORMAT
from tq.statemachine.schedules import crons
from tq.statemachine.views import queries

SCHEDULES_PER_CHUNK: Final = 100


@attrs.frozen(eq=False)
class ErasureHandlers:
    _replica: Replica
    _leadership: Leadership
    _auditor: Auditor

    @handles(m.CheckErasure)
    def check(self, requester: Requester, message: m.CheckErasure) -> None:
        """Reply with what is left of an owner, and audit the start or the completion of its erasure."""
        rid, tag = message.rid, owner_tag(message.owner)

        def respond() -> None:
            self._check_versions(message.owner, requester.principal.queues)
            self._replica.chunked_replies.reply(requester, rid, self._search_and_reply(requester, message, tag))

        self._leadership.leader_check.confirm(
            requester, rid, lambda index: self._replica.when_applied(requester, rid, index, respond)
        )

    def _check_versions(self, owner: str, scope: QueueScope) -> None:
        if self._replica.machine.format < OWNERS_FORMAT:
            raise Unsupported(
                f"cannot erase {owner!r} until the cluster uses log format {OWNERS_FORMAT}, because older formats "
                "would cancel cleanups and miss hooks. Finish the upgrade, which `tq cluster-status` shows"
            )
        for session in self._replica.machine.list_sessions():
            if drops_owners(session.features) and not scope.find_hidden(session.queues):
                raise Unsupported(
                    f"cannot erase {owner!r} while worker {session.name} runs tq 0.15.0 or earlier, because it passes "
                    "no owner on and skips `finally` blocks. Upgrade or stop that worker. The tasks that it has "
                    "created have no owner, so purge them with another filter"
                )

    def _search_and_reply(self, requester: Requester, message: m.CheckErasure, tag: str) -> Iterator[None]:
        scope = requester.principal.queues
        has_backlog = self._has_older_rows(message.elapsed_ms)  # This comes first, because a sent row becomes a task.
        queues = yield from self._find_queues(tag, needs_all=not scope.is_unrestricted)
        has_hidden, facts = bool(scope.find_hidden([*queues])), {"owner": message.owner}
        is_erased = not queues and not has_backlog

        def reply() -> None:
            index, is_restricted = self._replica.applied_index, not scope.is_unrestricted
            requester.send(m.CheckErasureReply(message.rid, index, is_erased, has_hidden, is_restricted, has_backlog))

        if message.is_start and has_hidden:
            error = PermissionDenied(
                f"cannot erase {message.owner!r}: it has tasks or schedules outside the queues of API key "
                f"{requester.principal.name} ({', '.join(scope.patterns)}). Use an `operator` key for all of its queues"
            )
            reject = partial(requester.send_error, message.rid, error)
            self._auditor.record_denial(requester, "owner.erase", facts, error.code, reject)
        elif message.is_start or is_erased:
            self._auditor.record(requester, "owner.erase" if message.is_start else "owner.erased", facts, reply)
        else:
            reply()

    def _has_older_rows(self, elapsed_ms: int | None) -> bool:
        """Return whether a relay has last reported a waiting outbox row that was written before the erasure began."""
        return elapsed_ms is not None and any(
            report["waiting"] and report["oldest_ms"] + report["age_ms"] >= elapsed_ms
            for report in self._leadership.outbox_reports.list_recent()
        )

    def _find_queues(self, tag: str, *, needs_all: bool) -> Generator[None, None, set[str]]:
        """Return the queues of the schedules and tasks with a tag. Without ``needs_all``, one of them is enough."""
        queues, schedule_id, cursor = set[str](), b"", None
        while schedules := crons.list_after(self._replica.txn, schedule_id, SCHEDULES_PER_CHUNK):
            specs = [parse(schedule.plan.task) for schedule in schedules]
            queues |= {spec.queue for spec in specs if tag in spec.tags}
            schedule_id = schedules[-1].id
            yield
        while needs_all or not queues:
            tasks, cursor = queries.list_tasks(self._replica.txn, {"tag": tag}, limits.LIST_TASKS_MAX, cursor)
            queues |= {task["queue"] for task in tasks}
            if cursor is None:
                break
            yield
        return queues
