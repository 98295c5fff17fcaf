"""The dependencies that the driver gives a broker and that most of its components share."""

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
"""Queues a message for another node: ``(node_id, channel, message)``. Returns False if it cannot be queued."""


@attrs.frozen(eq=False)
class NodeContext:
    """The shared dependencies of one node's components.

    Attributes:
        cluster_id: The ID of this node's cluster (``raft/membership/bootstrap.py``).
        send: Queues a message for another node.
        new_background: Creates a runner for work that would block the event loop.
        id: This node's ID.
        peer_ids: The IDs of the other members. This is a live view that follows membership changes.
        peer_voter_ids: The IDs of the other voters, also as a live view.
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
        """Wake the loop that runs the Raft node, if there is one, so that it need not wait for its next timer."""
        if self.node.wake is not None:
            self.node.wake()
