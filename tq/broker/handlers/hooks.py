"""Handlers that list and remove completion hooks. Workers declare them when they register (``workers.py``).

An API key that is restricted to some queues sees a hook only if it may see both the watched queue and the hook's queue.
"""

from collections.abc import Iterator
from typing import Any

import attrs

from tq.broker.authz.auditing import Auditor
from tq.broker.authz.queue_filter import check_queues
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.handler_table import handles
from tq.broker.core.request_limits import ITEM_BYTES, text_bytes
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.model.hooks import HookDeclaration, HookView, check_template
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.hooks.hook_index import HookIndex


def restrict_declarations(requester: Requester, existing: HookIndex, rows: list[list[Any]]) -> list[list[Any]]:
    """Return a worker's declarations without the watched queues that its API key may not see.

    Raises ``PermissionDenied`` if the key may not submit to a hook's queue, or may not see the hook that it replaces.
    """
    permitted, declarations = requester.principal.queues, [HookDeclaration(*row) for row in rows]
    check_queues(requester, [check_template(hook.template).queue for hook in declarations])
    restricted = [hook._replace(queues=[name for name in hook.queues if name in permitted]) for hook in declarations]
    existing.check_visible(restricted, permitted)
    return list(map(list, restricted))


@attrs.frozen(eq=False)
class HookHandlers:
    _replica: Replica
    _auditor: Auditor

    @handles(m.Hooks)
    def list_or_remove(self, requester: Requester, message: m.Hooks) -> None:
        """Reply with all hooks, or remove those of one task type and reply with them."""
        replica, rid = self._replica, message.rid
        if message.remove is None:
            replica.when_applied(
                requester,
                rid,
                message.min_index,
                lambda: replica.chunked_replies.reply(requester, rid, self._list(requester, rid)),
            )
            return
        views = self._visible(requester, message.remove)
        if not views:
            requester.send(m.HooksReply(rid, replica.applied_index, []))
            return
        queues = [view["queue"] for view in views]
        done = make_responder(requester, rid, lambda _count, index: m.HooksReply(rid, index, views))
        command = commands.HooksRemove(message.remove, queues)
        self._auditor.propose(requester, command, operations=1, size=ITEM_BYTES + text_bytes(queues), done=done)

    def _list(self, requester: Requester, rid: int) -> Iterator[None]:
        """Send all visible hooks. This yields after each type, so that a long list does not block other clients."""
        views: list[HookView] = []
        for type_ in sorted(self._replica.machine.hooks.by_type):
            views += self._visible(requester, type_)
            yield
        requester.send(m.HooksReply(rid, self._replica.applied_index, views))

    def _visible(self, requester: Requester, type_: str) -> list[HookView]:
        permitted, views = requester.principal.queues, self._replica.machine.hooks.views(type_)
        return [view for view in views if view["queue"] in permitted and view["hook_queue"] in permitted]
