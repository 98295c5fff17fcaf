"""Where the brokers are, and which to try next: shared by client and worker."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tq import limits
from tq.errors import InvalidRequest
from tq.protocol.cluster_pin import NO_CLUSTER, ClusterPin, ReplacementSearch
from tq.protocol.messages import HelloReply, Nodes
from tq.protocol.peer import REMOVED

Address = tuple[str, int]
"""Host and port; of a socket in the file system ``unix:PATH`` and 0."""
UNIX: Final = "unix:"

BACKOFF_MS_MIN: Final = 50
BACKOFF_MS_MAX: Final = 2_000
DISCOVERED_TIMEOUT_MS: Final = 1_000  # for an address that only a broker named
UNREACHABLE_SKIP_MS: Final = 300_000


def parse(brokers: str | Iterable[str]) -> list[Address]:
    """``"host:port,host:port"`` or a list of such; the port may be left off, and a scheme
    stand before it, also with a key (``users``). Raises InvalidRequest."""
    found = [parse_one(_split_userinfo(text)[1]) for text in _split_list(brokers)]
    if not found:
        raise InvalidRequest.of(
            "brokers", brokers, f'specify at least one address, such as "127.0.0.1:{limits.PORT_CLIENT}"'
        )
    return list(dict.fromkeys(found))


def parse_userinfo(brokers: str | Iterable[str]) -> set[str]:
    """What stands before the ``@`` of addresses, as in ``tqs://:KEY@host:port``."""
    return {who for text in _split_list(brokers) if (who := _split_userinfo(text)[0])}


def is_secure(brokers: str | Iterable[str]) -> bool | None:
    """Whether they are to be reached over TLS: ``tqs://`` before one of them holds for all. None: they do not say.

    Raises:
        InvalidRequest: ``tq://`` stands there, too, which is plain text.
    """
    said = {text.partition("://")[0] == "tqs" for text in _split_list(brokers) if "://" in text}
    if len(said) > 1:
        raise InvalidRequest.of("brokers", brokers, "use tqs:// for all addresses or for none")
    return said.pop() if said else None


def _split_list(brokers: str | Iterable[str]) -> list[str]:
    texts = brokers.replace(";", ",").split(",") if isinstance(brokers, str) else brokers
    return [text.strip() for text in texts if text.strip()]


def _split_userinfo(text: str) -> tuple[str, str]:
    """Who somebody says that he is, and where the broker is."""
    scheme, mark, rest = text.rpartition("://")
    if rest.startswith(UNIX):
        return "", rest
    who, _at, where = rest.rpartition("@")
    if mark and scheme not in ("tq", "tqs"):
        raise InvalidRequest.of("brokers", f"{scheme}://{where}", "the scheme must be tq://, or tqs:// for TLS")
    return who, where.rstrip("/") if mark else where


def parse_one(text: str) -> Address:
    """``host:port``, ``host``, ``[v6]:port``, ``[v6]`` or ``unix:PATH``. Raises InvalidRequest."""
    if text.startswith(UNIX):
        return text, 0
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        host, port = text, str(limits.PORT_CLIENT)
    if not host or "/" in host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise InvalidRequest.of("brokers", text, f'use the form "host:port", such as "127.0.0.1:{limits.PORT_CLIENT}"')
    return host.strip("[]"), int(port)


def format_address(address: Address) -> str:
    host, port = address
    if host.startswith(UNIX):
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class AddressRotation:
    """Round robin over the given addresses; a hint is tried once, first, even if nobody gave it. When all were tried in
    vain, those follow at which the cluster has its nodes now: all that were given may be gone for good.

    What only a broker named may be out of reach from here, behind NAT or a load balancer. It gets STRANGE_MS to answer,
    and if it does not, it is left alone for a while.
    """

    def __init__(self, known: list[Address], pin: ClusterPin | None = None) -> None:
        self._configured = known
        self.pin = pin or ClusterPin()
        self._search: ReplacementSearch | None = None
        self._tried_count = 0  # of the given ones, since one was good
        self._remaining_members: list[Address] = []  # of those that were told, in this round
        self._next = 0
        self._hint: Address | None = None
        self._skip_until_ms: dict[Address, int] = {}  # until when

    def __len__(self) -> int:
        return len(self._configured)

    def __str__(self) -> str:
        return ", ".join(map(format_address, self._configured))

    @property
    def has_alternatives(self) -> bool:
        """Than one."""
        return len(self._configured) > 1 or bool(self._members)

    def next_address(self) -> Address:
        """Return the address to try now."""
        address = self._advance()
        if self._search is not None:
            self._search.attempt(address)
        return address

    def _advance(self) -> Address:
        if self._hint is None and self._remaining_members:
            return self._remaining_members.pop(0)
        address, self._hint = self._hint or self._configured[self._next], None
        if address in self._configured:
            self._next = (self._configured.index(address) + 1) % len(self._configured)
            self._tried_count += 1
            if self._tried_count >= len(self._configured):
                self._tried_count = 0
                self._remaining_members = [one for one in self._members if one not in self._configured]
        return address

    def admit(self, hello: HelloReply, address: Address, now_ms: int) -> None:
        """Validate the broker that answered at ``address``, and switch to its cluster if that replaces the pinned one.

        Raises:
            WrongBroker: the caller must close the connection and try the next address.
        """
        if REMOVED in hello.features and self.pin.cluster_id in (None, hello.cluster_id):
            self.prefer(hello.leader, now_ms)
        if self.pin.yields_immediately_to(hello, address):
            self.pin.replace(hello.cluster_id, address)
        elif self.pin.could_be_replaced_by(hello, address):
            search = self._search = self._search or ReplacementSearch(now_ms)
            search.tried.add(address)
            search.candidates.add(address)
            if not self.should_keep_searching and search.has_waited(self.pin, now_ms):
                self.pin.replace(hello.cluster_id, address)
        self.pin.check(hello, address)
        if hello.cluster_id != NO_CLUSTER:
            self._search = None

    @property
    def has_replacement(self) -> bool:
        """Whether a cluster answers that will be accepted if the pinned one stays unreachable."""
        return self._search is not None and bool(self._search.candidates)

    @property
    def should_keep_searching(self) -> bool:
        """Whether a replacement answers, but some addresses have not been tried for the pinned cluster yet."""
        search = self._search
        if search is None or not search.candidates:
            return False
        return not search.tried.issuperset([*self._configured, *self._members])

    def pause(self) -> None:
        """Discard the failed attempts, because the pinned cluster can return while the client is idle."""
        if self._search is not None:
            self._search = ReplacementSearch(self._search.since_ms)

    def learn(self, nodes: Nodes, cluster_id: bytes) -> None:
        """Store the member addresses that a broker of cluster ``cluster_id`` reported."""
        self._tried_count, self._remaining_members = 0, []
        if self.pin.cluster_id not in (None, cluster_id):
            return  # another connection that shares the pin has switched to a replacement
        self.pin.has_several_voters |= nodes.several
        try:
            members = [parse_one(text) for text in nodes.addresses]
        except InvalidRequest:
            return  # the previous list is more useful than an invalid one
        self.pin.set_members(members)

    @property
    def _members(self) -> list[Address]:
        """The member addresses that may be tried.

        A program that was given only local addresses stays on this machine: it may use a tunnel, or lack TLS.
        """
        if self._configured[0][0].startswith(UNIX):
            return []
        is_local = all(map(_is_local, self._configured))
        return [address for address in self.pin.members if not is_local or _is_local(address)]

    def is_discovered(self, address: Address) -> bool:
        """Only a broker named it."""
        return address not in self._configured

    def on_failure(self, address: Address, now_ms: int) -> None:
        """It did not answer."""
        if self.is_discovered(address):
            self._skip_until_ms[address] = now_ms + UNREACHABLE_SKIP_MS

    def prefer(self, text: str | None, now_ms: int) -> bool:
        """A broker named its leader, or None. Whether that is tried next; a hint
        that is no address is the broker's slip.

        Who speaks with the node of his own machine by a socket in its directory
        stays there: it asks the leader for him.
        """
        if text is not None and not self._configured[0][0].startswith(UNIX):
            try:
                hint = parse_one(text)
            except InvalidRequest:
                return False
            if self._skip_until_ms.get(hint, now_ms) <= now_ms:
                self._hint = hint
                return True
        return False


def _is_local(address: Address) -> bool:
    host = address[0]
    return host in ("localhost", "::1") or host.startswith(("127.", UNIX))


def backoff_ms(failures: int, draw: int) -> int:
    """Wait before the next connection after ``failures`` (at least 1) in a row: doubled each time, half of it chance.

    draw: a whole number of chance, at least 0.
    """
    full_ms = min(BACKOFF_MS_MIN << min(failures - 1, 10), BACKOFF_MS_MAX)
    return full_ms // 2 + draw % (full_ms // 2 + 1)
