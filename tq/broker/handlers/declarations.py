"""The handler with which ``tq doctor`` and ``tq cron sync`` inspect the declarations of all apps, and their work."""

from collections.abc import Iterator
from itertools import chain
from typing import Final

import attrs

from tq import limits
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.protocol import messages as m
from tq.statemachine.views.notes import scan_declaration_notes, scan_work_notes

NOTES_MAX: Final = 1_000
CHECKED_PER_CHUNK: Final = 50


@attrs.frozen(eq=False)
class DeclarationHandlers:
    _replica: Replica

    @handles(m.Declarations)
    def check(self, requester: Requester, message: m.Declarations) -> None:
        """Reply with the notes and the former task types and queues that the caller may see."""
        replica, rid = self._replica, message.rid
        chunks = self._check(requester, message)
        replica.when_applied(
            requester, rid, message.min_index, lambda: replica.chunked_replies.reply(requester, rid, chunks)
        )

    def _check(self, requester: Requester, message: m.Declarations) -> Iterator[None]:
        replica, scope, notes = self._replica, requester.principal.queues, []
        # `tq cron sync`, which names an app's types, does not need the long scan of the tasks.
        scans = [scan_declaration_notes] if message.types else [scan_declaration_notes, scan_work_notes]
        now_ms = replica.log_time.now_ms()
        found = chain.from_iterable(scan(replica.machine, replica.txn, scope, now_ms) for scan in scans)
        for count, note in enumerate(found, 1):
            if note is not None:
                notes.append(note)
                if len(notes) == NOTES_MAX:
                    break
            if count % CHECKED_PER_CHUNK == 0:
                yield
        manifests, types, queues = replica.machine.manifests, set(message.types), set(message.queues)
        former_types = manifests.former_types(types, queues, scope)[: limits.NAMES_MAX]
        former_queues = (
            manifests.former_queues(types, queues, scope)[: limits.NAMES_MAX] if message.reports_queues else None
        )
        requester.send(m.DeclarationsReply(message.rid, replica.applied_index, notes, former_types, former_queues))
