"""Which formats of log entries the leader may write: those that every voter reads.

Theory. A node stops at an entry whose format it does not know (``tq.statemachine.format_version``). So the first
command of a new format waits until each voter has said that it knows it; until then whoever sends it is refused, and
told which nodes to upgrade. What a node knows stands in the status that nodes tell each other anyway. One that says
nothing of formats there is of a version from before they were told, and knows FORMAT_OF_SILENT.

Rules
- What a node said counts until there is another connection to it: it may have been restarted with an older version.
  While it is away its last word counts, so that a cluster which lost a node can use what is new.
- Once the state has entries of a format, that format is open for good: a node that does not know it could
  not follow any more, whatever is refused.

Rejected: a vote of the log for the format of all nodes (nobody could go back to the old version from then on, although
nothing new is used); to forget what a node said when it goes away (each restart would refuse what is new for a moment).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from tq.broker.cluster.status_fanout import RequestStatus
from tq.errors import BrokerUnavailable, TqError, Unsupported
from tq.model.enums import join_names
from tq.statemachine import format_version

LEGACY_FORMAT: Final = 2
FORMATS_FIELD: Final = "formats"
"""In the status: [oldest, newest]."""


def _ignore_no_node(_id: str) -> bool:
    return False


class FormatGate:
    """
    Args:
        voters: their ids, and of those that are to vote soon.
        in_state: the highest format that was applied.
    """

    def __init__(
        self, me: str, voters: Callable[[], Collection[str]], in_state: Callable[[], int], ask: RequestStatus
    ) -> None:
        self.allowed_format = LEGACY_FORMAT
        """What needs no more than this may be written without asking; it only rises."""
        self._voters = voters
        self._applied_format = in_state
        self._request_status = ask
        self._is_querying = False
        self._node_id = me
        self._newest_formats: dict[str, int] = {}  # the newest format, by node
        self._reachable: set[str] = set()
        self._responsive: set[str] = set()  # have spoken since they are connected

    def supported_range(self) -> list[int]:
        """What this node says of itself."""
        return [format_version.FORMATS[0], format_version.FORMATS[-1]]

    def on_report(self, peer: str, known: object) -> None:
        """What another one says; None: nothing."""
        match known:
            case [int(), int(newest)]:
                self._newest_formats[peer] = newest
            case _:
                self._newest_formats[peer] = LEGACY_FORMAT

    def supports(self, peer: str, format_: int) -> bool | None:
        """None: it did not say yet."""
        newest = self._newest_formats.get(peer)
        if newest is None:
            self._query_peers()
            return None
        return newest >= format_

    def on_peer_changed(self, peer: str, is_reachable: bool) -> None:
        """There is another connection to the node, or none any more."""
        if not is_reachable:
            self._reachable.discard(peer)
            return
        self._reachable.add(peer)
        self._newest_formats.pop(peer, None)
        self._responsive.discard(peer)
        self._query_peers()

    def on_peer_message(self, peer: str) -> None:
        """Something came of it. A node that had just started may not have heard the first question."""
        if peer not in self._newest_formats and peer not in self._responsive:
            self._responsive.add(peer)
            self._request_status(self._on_query_finished)

    def format_error(self, format_: int, is_given_up: Callable[[str], bool] = _ignore_no_node) -> TqError | None:
        """Why no entry of this format may be written now. is_given_up: whether a node that cannot read it may stop."""
        if format_ > self.allowed_format:
            self.allowed_format = max(self.allowed_format, self._applied_format())
        if format_ <= self.allowed_format:
            return None
        others = sorted(id for id in self._voters() if id != self._node_id and not is_given_up(id))
        old = [peer for peer in others if self._newest_formats.get(peer, format_) < format_]
        if old:
            return Unsupported(
                f"this feature requires a newer tq version on every node. Nothing was changed. Upgrade {join_names(old)} "
                "first",
                detail={"nodes": old},
            )
        unknown = [peer for peer in others if peer not in self._newest_formats]
        away = [peer for peer in unknown if peer not in self._reachable]
        if away:
            return Unsupported(
                "the first use of this feature requires every node to confirm that its tq version supports it, but "
                f"{join_names(away)} cannot be reached. Nothing was changed. Start {join_names(away)}, then try again",
                detail={"nodes": away},
            )
        if unknown:
            self._query_peers()
            return BrokerUnavailable(
                f"this node is still waiting for the tq version of {join_names(unknown)}. Nothing was changed. Try again "
                "in a moment",
                retry_after=0.1,
            )
        return None

    def _query_peers(self) -> None:
        if not self._is_querying:
            self._is_querying = True
            self._request_status(self._on_query_finished)

    def _on_query_finished(self, _answers: object) -> None:
        self._is_querying = False
