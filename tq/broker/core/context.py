"""What the shell gives a broker, and what most parts of a node share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import attrs

from tq.broker.core.background import BackgroundRunner
from tq.broker.core.deadlines import Deadlines
from tq.broker.core.routing import Router
from tq.config import Config
from tq.raft.node import Node
from tq.store.store import Store
from tq.system import Clock, Disk, Random

Send = Callable[[str, int, bytes], bool]


@attrs.frozen(eq=False)
class NodeContext:
    """
    Attributes:
        cluster_id: of the group that this node belongs to (``tq.raft.membership.bootstrap``).
        send: (node, channel, message) queues a message for another node; False if it cannot be.
        new_work: where work runs that takes longer than the loop may stand still.
        id, others, voters: of this node, of the other members, and of those with a vote, always as they are now.
    """

    config: Config
    store: Store
    node: Node
    disk: Disk
    clock: Clock
    random: Random
    cluster_id: bytes
    send: Send
    new_background: Callable[[], BackgroundRunner]
    deadlines: Deadlines
    router: Router
    log: Any
    id: str = attrs.field(init=False)
    peer_ids: Sequence[str] = attrs.field(init=False)
    peer_voter_ids: Sequence[str] = attrs.field(init=False)

    @id.default
    def _default_id(self) -> str:
        return self.config.node.id

    @peer_ids.default
    def _default_peer_ids(self) -> Sequence[str]:
        return self.router.address_book.peer_ids

    @peer_voter_ids.default
    def _default_peer_voter_ids(self) -> Sequence[str]:
        return self.router.address_book.peer_voter_ids

    def wake(self) -> None:
        """Ask the shell for a turn."""
        if self.node.wake is not None:
            self.node.wake()
