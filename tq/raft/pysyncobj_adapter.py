"""The adapter that runs an unmodified PySyncObj with tq's journal, transport and clock.

No other module imports PySyncObj. The adapter uses four private names of the library, and checks at import that they
exist:

- ``pysyncobj.syncobj.createJournal`` is replaced while the constructor runs. There is no other way to supply a journal.
- ``pysyncobj.syncobj.createPoller`` is replaced likewise. The library has no sockets here, and its poller would call
  ``select`` without any at each tick, which Windows rejects. ``tq.testing`` runs this code there.
- ``pysyncobj.syncobj.monotonicTime`` is replaced with the node's clock during construction, ticks and messages. The
  clock does not advance during a call, so the library's time budgets never interrupt its work.
- ``_SyncObj__raftLastApplied`` is set once after construction, because the library assumes that nothing has been
  applied.

The first three are module globals. Each is restored after the call, but another thread that uses PySyncObj meanwhile
sees the replacement.

tq appends entries to the journal itself, in every role, and the library finds them there. Its own queue would pickle
them, and would need a tick to append them. Only a change of voters goes through that queue.

No protocol method is overridden. Upgrades of the library are manual: change ``VERSION`` and the file hash in the tests
only after the tests and the simulation have passed with the new version.
"""

import enum
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, overload

from pysyncobj import syncobj as library
from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from tq import limits
from tq.errors import InternalError
from tq.raft.log.journal import Journal
from tq.raft.log.records import RawEntry

VERSION = "0.3.17"
# The type byte of entries that PySyncObj neither unpickles nor applies. A new leader's first entry is only this byte.
NO_OP = b"\x01"
_MEMBERSHIP = b"\x02"  # the type byte of PySyncObj's pickled membership changes
_DISABLED_TIMEOUT_S = 1e9  # PySyncObj's timeouts must never fire, because the node starts elections
_CLOCK_OFFSET_S = 1.0  # PySyncObj sets a deadline to 0 and expects it to be in the past
_SEND_PERIOD_S = 1e-6  # PySyncObj sends once per period, and every tick should send
_TICK_STEP_S = 2e-6  # keeps two ticks with the same timestamp more than one send period apart
_LAST_APPLIED = "_SyncObj__raftLastApplied"


class Role(enum.Enum):
    """A Raft role. The members are in the order of PySyncObj's state numbers."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


_ROLES = tuple(Role)


def _check_library() -> None:
    """Raise ImportError unless the installed PySyncObj has the expected version and private names."""
    if library.VERSION != VERSION:
        raise ImportError(
            f"tq requires pysyncobj {VERSION}, but {library.VERSION} is installed. Run `pip install "
            f"pysyncobj=={VERSION}`"
        )
    has_private_names = (
        callable(getattr(library, "createJournal", None))
        and callable(getattr(library, "createPoller", None))
        and callable(getattr(library, "monotonicTime", None))
        and _LAST_APPLIED in library.SyncObj.__init__.__code__.co_names
    )
    if not has_private_names:
        raise ImportError(
            f"the installed pysyncobj {VERSION} has been modified and lacks internals that tq requires. Run `pip "
            f"install --force-reinstall pysyncobj=={VERSION}`"
        )


_check_library()


class SyncObjNode(str, Node):  # type: ignore[misc]
    """A PySyncObj node that is also its own id.

    The library constantly looks nodes up in sets and dictionaries. A string is hashed and compared without running any
    Python code.
    """


OnAppend = Callable[[str, int, int, int], bool]
"""A callback that sends entries. It takes the peer, the previous index, the previous term and the number of entries,
and returns whether more entries may be sent to that peer now.
"""


class SyncObjAdapter:
    """A wrapper around one ``SyncObj`` instance. Every ``now_s`` is a time on the node's monotonic clock.

    The ``feed_*`` methods translate tq's messages into the messages that PySyncObj expects.

    Args:
        peers: the other voters. PySyncObj treats each as connected until ``pause`` is called for it.
        fallback_s: how long a leader waits for responses from a majority before it steps down.
        on_append: called whenever PySyncObj sends entries.

    Attributes:
        outbox: the (peer, message) pairs that PySyncObj sent, except appends. The caller empties the list.
        role, term, commit_index: PySyncObj's current values, which are read far more often than they change.
    """

    def __init__(
        self,
        node_id: str,
        peers: list[str],
        journal: Journal,
        *,
        now_s: float,
        fallback_s: float,
        on_append: OnAppend | None = None,
    ) -> None:
        self.outbox: list[tuple[str, dict[str, Any]]] = []
        self._node_id = node_id
        self._journal = journal
        self._fallback_s = fallback_s
        self._on_append = on_append
        self._syncobj: Any = None
        # PySyncObj reads its clock a dozen times in each tick. This reads the attribute without running Python code.
        self._clock = partial(getattr, self, "_library_time_s")
        self.recreate(peers, journal.commit_index, now_s)

    def recreate(self, peers: list[str], applied_index: int, now_s: float) -> None:
        """Replace the ``SyncObj`` instance with a new one that starts as a follower on the current log.

        The library's own timers, compaction and snapshots are disabled, because tq provides them.
        """
        if self._syncobj is not None:
            self.close()
        self.outbox.clear()
        self.role = Role.FOLLOWER
        self._library_time_s = now_s + _CLOCK_OFFSET_S
        self._last_tick_s = 0.0
        self._nodes = {peer: SyncObjNode(peer) for peer in peers}
        # the payloads to log instead of PySyncObj's queued membership changes
        self._pending_membership: list[bytes] = []
        self._transport = _Transport(self.outbox, None if self._on_append is None else self._send_append)
        configuration = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=_SEND_PERIOD_S,
            dynamicMembershipChange=True,
            appendEntriesUseBatch=True,  # False would leak two file descriptors per instance
            appendEntriesBatchSizeBytes=limits.APPEND_BATCH_BYTES,
            commandsQueueSize=0,
            commandsWaitLeader=False,  # drops a queued proposal if this node is not the leader at the next tick
            raftMinTimeout=_DISABLED_TIMEOUT_S,
            raftMaxTimeout=2 * _DISABLED_TIMEOUT_S,
            connectionTimeout=2 * _DISABLED_TIMEOUT_S,
            leaderFallbackTimeout=self._fallback_s,
            logCompactionMinEntries=1 << 62,
            logCompactionMinTime=_DISABLED_TIMEOUT_S * 1000,
            fullDumpFile=None,
            onStateChanged=self._on_state,
        )
        make_journal, make_poller, clock = library.createJournal, library.createPoller, library.monotonicTime
        library.createJournal = lambda _file: SyncObjLog(self._journal, self._pending_membership)
        library.createPoller = lambda _kind: _IdlePoller()
        library.monotonicTime = self._clock
        try:
            self._syncobj = library.SyncObj(
                SyncObjNode(self._node_id),
                [self._nodes[peer] for peer in peers],
                configuration,
                transport=self._transport,
            )
        finally:
            library.createJournal, library.createPoller, library.monotonicTime = make_journal, make_poller, clock
        setattr(self._syncobj, _LAST_APPLIED, applied_index)
        self.term: int = self._syncobj.raftCurrentTerm
        self.commit_index: int = self._syncobj.raftCommitIndex
        for peer in peers:
            self.resume(peer)

    def _on_state(self, _old: int, new: int) -> None:
        self.role = _ROLES[new]

    def _send_append(self, peer: str, message: dict[str, Any]) -> bool:
        """Pass PySyncObj's AppendEntries message to ``on_append``, and return whether the peer can take more."""
        assert self._on_append is not None
        # PySyncObj is in the middle of a step, so the cached values may be outdated. The message has the current ones.
        self.term, self.commit_index = message["term"], message["commit_index"]
        return self._on_append(peer, message["prevLogIdx"], message["prevLogTerm"], len(message["entries"]))

    def tick(self, now_s: float, *, should_send: bool = True) -> bool:
        """Run one step of PySyncObj, and return whether this node is the leader afterwards.

        A leader advances the commit index, sends missing entries, and then appends the queued changes of voters. If
        ``should_send`` is false, the library's clock stays at the time of its last send, so it skips sending.
        """
        if should_send:
            # PySyncObj sends only if its clock has advanced since the last send, so move the clock by at least one
            # step.
            self._last_tick_s = max(now_s, self._last_tick_s + _TICK_STEP_S)
        self._library_time_s = self._last_tick_s + _CLOCK_OFFSET_S
        # The library cannot be given a clock, so its time function is replaced for the duration of the call.
        clock = library.monotonicTime
        library.monotonicTime = self._clock
        try:
            self._syncobj.doTick(0.0)
        finally:
            library.monotonicTime = clock
            self.term, self.commit_index = self._syncobj.raftCurrentTerm, self._syncobj.raftCommitIndex
        return self.role is Role.LEADER

    def campaign(self, now_s: float) -> None:
        """Start an election in a new term immediately.

        The election is triggered by passing the library a TimeoutNow message that appears to come from its current
        leader.

        A leader must not call this, because PySyncObj would remember the request and start an election later.
        """
        if self.role is Role.LEADER:
            raise InternalError("cannot start an election: this node is already the leader")
        leader = self._syncobj.getStatus()["leader"]
        self._feed(leader, {"type": "timeout_now", "term": self._syncobj.raftCurrentTerm}, now_s)
        self.tick(now_s)

    def _feed(self, member: SyncObjNode | None, message: dict[str, Any], now_s: float) -> None:
        """Deliver a message to PySyncObj as if it had arrived from ``member`` at ``now_s``."""
        self._library_time_s = now_s + _CLOCK_OFFSET_S
        clock = library.monotonicTime
        library.monotonicTime = self._clock
        try:
            self._transport._onMessageReceived(member, message)
        finally:
            library.monotonicTime = clock
            self.term, self.commit_index = self._syncobj.raftCurrentTerm, self._syncobj.raftCommitIndex

    def change_voters(self, payload: bytes, *, add: str | None, remove: str | None) -> None:
        """Make the next tick add or remove a voter.

        The log receives ``payload`` instead of PySyncObj's own pickled membership entry.
        """
        self._pending_membership.append(payload)
        if add is not None:
            self._syncobj.addNodeToCluster(self._get_node(add))
        if remove is not None:
            self._syncobj.removeNodeFromCluster(self._get_node(remove))

    def _get_node(self, peer: str) -> SyncObjNode:
        member = self._nodes.get(peer)
        if member is None:
            member = self._nodes[peer] = SyncObjNode(peer)
        return member

    @property
    def peers(self) -> list[str]:
        """The other voters, according to PySyncObj."""
        return sorted(member.id for member in self._syncobj.otherNodes)

    # ---- messages from peers, translated for PySyncObj ---------------------------------------------

    def feed_vote_request(self, peer: str, term: int, last_index: int, last_term: int, now_s: float) -> None:
        """Deliver a vote request. If PySyncObj grants it, the response appears in ``outbox``."""
        request = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        self._feed(self._get_node(peer), request, now_s)

    def advance_term(self, peer: str, term: int, now_s: float) -> None:
        """Make PySyncObj a follower in the higher ``term``. This is safe in any role.

        PySyncObj has no method for that, but it adopts the term of any vote request. This method therefore passes it a
        request from ``peer`` whose last log term is -1, so that no vote is granted.
        """
        self.feed_vote_request(peer, term, 0, -1, now_s)

    def feed_vote(self, peer: str, now_s: float) -> None:
        """Deliver one vote for the current term.

        PySyncObj only counts votes, so the caller must filter out duplicates.
        """
        self._feed(self._get_node(peer), {"type": "response_vote", "term": self.term}, now_s)

    def feed_heartbeat(self, peer: str, term: int, commit_index: int, now_s: float) -> None:
        """Report that ``peer`` is the leader of ``term``, and that this log has the entries committed up to
        ``commit_index``.

        The message has no ``prevLogIdx``. That bypasses PySyncObj's append logic, which truncates the log without
        checking for a conflict.
        """
        message = {"type": "append_entries", "term": term, "commit_index": commit_index}
        self._feed(self._get_node(peer), message, now_s)

    def feed_ack(self, peer: str, matched_index: int, now_s: float) -> None:
        """Tell PySyncObj that the follower ``peer`` has synced the log to disk up to ``matched_index``.

        PySyncObj then continues sending from the entry after ``matched_index``.
        """
        self._feed_response(peer, matched_index + 1, now_s, success=True, reset=False)

    def feed_next_index(self, peer: str, next_index: int, now_s: float) -> None:
        """Set the next index to send to ``peer``. PySyncObj also counts this as a response received at ``now_s``."""
        self._feed_response(peer, next_index, now_s, success=False, reset=True)

    def feed_keepalive(self, peer: str, now_s: float) -> None:
        """Report that ``peer`` responded at ``now_s``, which counts toward the leader's quorum check."""
        self._feed_response(peer, 1, now_s, success=False, reset=False)

    def _feed_response(self, peer: str, next_index: int, now_s: float, *, success: bool, reset: bool) -> None:
        """Pass a follower's response to an AppendEntries message to PySyncObj, in the library's own format.

        ``success`` means that the follower has all entries before ``next_index``. ``reset`` tells PySyncObj to resume
        sending from ``next_index``.
        """
        message = {"type": "next_node_idx", "next_node_idx": next_index, "reset": reset, "success": success}
        self._feed(self._get_node(peer), message, now_s)

    def try_transfer(self, peer: str) -> bool:
        """Return whether PySyncObj agrees to transfer leadership, which requires that ``peer`` has the whole log.

        PySyncObj's own TimeoutNow message is discarded. The caller sends tq's message instead.
        """
        self._syncobj.transferLeadership(self._get_node(peer))
        positions = [
            position
            for position, (recipient, message) in enumerate(self.outbox)
            if message["type"] == "timeout_now" and recipient == peer
        ]
        for position in reversed(positions):
            del self.outbox[position]
        return bool(positions)

    def pause(self, peer: str) -> None:
        """Stop sending entries to ``peer`` until ``resume`` is called."""
        self._transport._onNodeDisconnected(self._get_node(peer))

    def resume(self, peer: str) -> None:
        """Let PySyncObj send entries to ``peer``, by reporting the peer as connected."""
        self._transport._onNodeConnected(self._get_node(peer))

    def close(self) -> None:
        self._syncobj.destroy()


class _IdlePoller:
    """The library's socket poller, which has nothing to wait for because tq owns the connections."""

    def poll(self, _timeout_s: float) -> None:
        return


class _Transport(Transport):  # type: ignore[misc]
    """A PySyncObj transport that passes appends to a callback and puts all other messages in the outbox.

    Incoming messages are delivered by ``SyncObjAdapter``.
    """

    def __init__(
        self, outbox: list[tuple[str, dict[str, Any]]], on_append: Callable[[str, dict[str, Any]], bool] | None
    ) -> None:
        super().__init__(None, None, [])  # The base class needs no SyncObj, own node or other nodes.
        self._outbox = outbox
        # Sends an append, and returns whether the peer can take more. If it is None, appends go to the outbox.
        self._on_append = on_append

    def addNode(self, node: SyncObjNode) -> None:
        self._onNodeConnected(node)

    def dropNode(self, node: SyncObjNode) -> None:
        self._onNodeDisconnected(node)

    def send(self, node: SyncObjNode, message: dict[str, Any]) -> bool:
        """Pass an outgoing AppendEntries message to the callback, or put any other message in the outbox.

        If the callback returns False, the peer can take no more entries for now and is reported as disconnected. An
        append without ``prevLogIdx`` is PySyncObj's form of a snapshot.
        """
        if message["type"] != "append_entries" or self._on_append is None:
            self._outbox.append((node.id, message))
            return True
        if "prevLogIdx" not in message:
            raise InternalError(f"PySyncObj tried to send a snapshot to {node.id}, but only tq may send snapshots")
        if not self._on_append(node.id, message):
            self._onNodeDisconnected(node)  # ends PySyncObj's loop over this peer's missing entries
        return True


class SyncObjLog:
    """The journal in the form that PySyncObj expects: a sequence of (payload, index, term) that starts with the base
    entry.

    ``lists`` holds the membership payloads that replace PySyncObj's pickled membership entries, in order.
    """

    def __init__(self, journal: Journal, lists: list[bytes] | None = None) -> None:
        self._journal = journal
        self._pending_membership = [] if lists is None else lists

    def __len__(self) -> int:
        return self._journal.last_index - self._journal.base_index + 1

    @overload
    def __getitem__(self, item: int) -> SyncObjEntry: ...
    @overload
    def __getitem__(self, item: slice) -> Sequence[SyncObjEntry]: ...
    def __getitem__(self, item: int | slice) -> SyncObjEntry | Sequence[SyncObjEntry]:
        """Return log entries by list position, as PySyncObj expects. Each entry is (payload, index, term).

        Position 0 is the base entry, which precedes the first stored entry. Only its index and term are known, so its
        payload is a no-op. A slice without an end is limited to one batch of entries.
        """
        journal = self._journal
        if item == -1:  # the most frequent lookup
            return journal.get_cached(journal.last_index) or _get_entry(journal, journal.last_index)
        if item == 0:
            return NO_OP, journal.base_index, journal.base_term
        if not isinstance(item, slice):
            return _get_entry(journal, journal.base_index + item if item >= 0 else journal.last_index + 1 + item)
        first, end, _step = item.indices(journal.last_index - journal.base_index + 1)
        first, count = journal.base_index + first, end - first
        if count <= 1:
            return [journal.get_cached(first) or _get_entry(journal, first)] if count == 1 else []
        count = count if item.stop is not None else count_batch_entries(journal, first, count)
        return EntrySlice(journal, first, count)

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry to tq's journal. PySyncObj calls this for a new leader's first entry.

        For a change of voters, PySyncObj passes a pickled entry in its own format. The journal receives tq's member
        list instead, which ``change_voters`` has queued in ``_pending_membership``. Every stored entry must have the
        type byte NO_OP, because PySyncObj would later unpickle any other entry.
        """
        if command[:1] == _MEMBERSHIP and self._pending_membership:
            command = self._pending_membership.pop(0)
        if command[:1] != NO_OP:
            raise InternalError(f"cannot append entry {idx} of type {command[:1]!r}: PySyncObj would unpickle it")
        self._journal.append(command, idx, term)

    def setRaftCommitIndex(self, index: int) -> None:
        self._journal.set_commit(index)

    def getRaftCommitIndex(self) -> int:
        return self._journal.commit_index

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        self._journal.set_term(term, vote)

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:
        return self._journal.vote

    def onOneSecondTimer(self) -> None:
        """Do nothing. PySyncObj calls this on its journal every second."""

    def _destroy(self) -> None:
        pass  # the node closes the journal

    def clear(self) -> None:
        raise InternalError("PySyncObj tried to clear the log, but only tq may clear it")

    def deleteEntriesFrom(self, position: int) -> None:
        raise InternalError(f"PySyncObj tried to truncate the log at position {position}, but only tq may truncate it")

    def deleteEntriesTo(self, position: int) -> None:
        raise InternalError(f"PySyncObj tried to compact the log to position {position}, but only tq may compact it")


def count_batch_entries(journal: Journal, first: int, count: int) -> int:
    """Return how many of the ``count`` entries starting at ``first`` fit in one message.

    The first entry always fits.
    """
    size = 0
    for included in range(min(count, limits.PEER_BATCH_ENTRIES_MAX)):
        # The entry at ``base_index`` precedes the stored log, and PySyncObj sees it as a one-byte no-op.
        size += journal.payload_bytes(first + included) if first + included > journal.base_index else 1
        if size > limits.PEER_BATCH_BYTES and included:
            return included
    return min(count, limits.PEER_BATCH_ENTRIES_MAX)


class StoredPayload:
    """A stand-in for a payload on disk. PySyncObj needs only its length and type byte, so nothing is read."""

    __slots__ = ("_index", "_journal")

    def __init__(self, journal: Journal, index: int) -> None:
        self._journal = journal
        self._index = index

    def __len__(self) -> int:
        return self._journal.payload_bytes(self._index)

    def __getitem__(self, item: slice) -> bytes:
        """Return the entry's type byte for ``payload[:1]``, the only slice allowed. All of tq's entries have the same
        type.
        """
        if (item.start, item.stop) != (None, 1):
            raise InternalError(
                f"PySyncObj tried to read {item} of entry {self._index}, but may read only its type byte"
            )
        return NO_OP


class StoredEntry:
    """A stand-in for the (payload, index, term) tuple of an entry that is not in memory. It never reads the disk."""

    __slots__ = ("_index", "_journal")

    def __init__(self, journal: Journal, index: int) -> None:
        self._journal = journal
        self._index = index

    def __len__(self) -> int:
        return 3

    def __getitem__(self, item: int) -> Any:
        """Return the payload stand-in (item 0), the index (item 1) or the term (item 2)."""
        if item == 1:
            return self._index
        if item == 2:
            return self._journal.term_at(self._index)
        if item == 0:
            return StoredPayload(self._journal, self._index)
        raise IndexError(item)


SyncObjEntry = RawEntry | StoredEntry


class EntrySlice(Sequence[SyncObjEntry]):
    """A lazy view of consecutive log entries.

    PySyncObj requests the whole tail of the log, but receives only as many entries as fit in one message.
    """

    __slots__ = ("_count", "_first", "_journal")

    def __init__(self, journal: Journal, first: int, count: int) -> None:
        self._journal = journal
        self._first = first
        self._count = count

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, item: int) -> SyncObjEntry: ...
    @overload
    def __getitem__(self, item: slice) -> EntrySlice: ...
    def __getitem__(self, item: int | slice) -> SyncObjEntry | EntrySlice:
        if isinstance(item, slice):
            start, stop, _step = item.indices(self._count)
            return EntrySlice(self._journal, self._first + start, max(0, stop - start))
        position = item if item >= 0 else self._count + item
        if not 0 <= position < self._count:
            raise IndexError(item)
        return _get_entry(self._journal, self._first + position)


def _get_entry(journal: Journal, index: int) -> SyncObjEntry:
    """Return log entry ``index`` as PySyncObj's (payload, index, term), without reading the disk."""
    if index == journal.base_index:
        return NO_OP, index, journal.base_term
    return journal.get_cached(index) or StoredEntry(journal, index)
