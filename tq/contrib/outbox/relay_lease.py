"""The lease that lets one relay send at a time.

Row 1 of ``tq_outbox_relay`` is the lease. Relays for different clusters share it, because any of them may deliver a row
that names no cluster, and two of them must not do so concurrently. A busy holder skips the rows of other clusters, so
a relay whose rows are being skipped writes its name into row 2. The holder then hands over between two batches.
"""

from hashlib import blake2b
from typing import Final

from tq.contrib.outbox.database import Database
from tq.system import RealClock

_LEASE_ROW: Final = 1
_REQUEST_ROW: Final = 2
LEASE_MS: Final = 10_000
IDLE_MS: Final = 1_000
"""How long a relay keeps the lease after its last row, so that the other relays do not compete for the next one."""
HANDOVER_AFTER_MS: Final = 2_000
"""How long a row waits before a relay requests the lease for it, and how long a holder may ignore such a request."""
HOLDER_CHARS_MAX: Final = 255


def hash_to_id(text: str) -> int:
    """Return an ID for another row of the table. It fits a 32-bit column, and differs from those of the lease."""
    digest = blake2b(text.encode(errors="backslashreplace"), digest_size=4).digest()
    return max(_REQUEST_ROW + 1, int.from_bytes(digest) >> 1)


def build_insert(vendor: str) -> str:
    """Return the statement that inserts a row's ID, holder and expiry, unless another relay has just inserted it."""
    into = "INTO tq_outbox_relay (id, holder, until_ms) VALUES (?, ?, ?)"
    return f"INSERT IGNORE {into}" if vendor in ("mysql", "tidb") else f"INSERT {into} ON CONFLICT DO NOTHING"


class Lease:
    """One relay's view of the lease. The caller opens the transactions.

    Attributes:
        is_held: whether the last transaction obtained the lease.
        is_requested: whether this relay is waiting for a handover.
    """

    def __init__(self, database: Database, name: str) -> None:
        self._database = database
        self._run = database.run
        self._name = name
        self._clock = RealClock()
        self._acquired_ms = 0  # The monotonic time since which this relay has held the lease.
        self.is_held = False
        self.is_requested = False  # Whether this relay has asked the holder to hand the lease over.

    def is_available(self) -> bool:
        """Check, without writing, that no other relay holds the lease (row 1 of the table).

        An expiry time more than two lease durations ahead is implausible, so such a lease is ignored.
        """
        now_ms = self._clock.wall_ms()
        query = "SELECT 1 FROM tq_outbox_relay WHERE id = 1 AND holder <> ? AND until_ms BETWEEN ? AND ?"
        if self._run(query, self._name, now_ms, now_ms + 2 * LEASE_MS):
            self.is_held = False
            return False
        return True

    def is_uninterrupted(self) -> bool:
        """Return whether this relay is still the last one that took the lease, even if it has expired."""
        return bool(self._run("SELECT 1 FROM tq_outbox_relay WHERE id = 1 AND holder = ?", self._name))

    def acquire(self) -> bool:
        """Take or renew the lease, and return whether this relay holds it afterwards.

        The lease can be taken if it has expired, or if its expiry is implausibly far in the future. A holder that has
        had it for ``HANDOVER_AFTER_MS`` hands it over to a relay that has requested it.
        """
        now_ms, was_held = self._clock.wall_ms(), self.is_held
        self._run(
            "UPDATE tq_outbox_relay SET holder = ?, until_ms = ? "
            "WHERE id = 1 AND (holder = ? OR until_ms < ? OR until_ms > ?)",
            self._name,
            now_ms + LEASE_MS,
            self._name,
            now_ms,
            now_ms + 2 * LEASE_MS,
        )
        if _LEASE_ROW not in (holders := self._read_holders()):
            self._insert(_LEASE_ROW, now_ms + LEASE_MS)
            holders = self._read_holders()
        self.is_held = holders.get(_LEASE_ROW) == self._name
        if not self.is_held:
            return False
        if not was_held:
            self._acquired_ms = self._clock.monotonic_ms()
        self.is_requested = False
        # This relay had requested the lease and now holds it, so delete its request.
        if holders.get(_REQUEST_ROW) == self._name:
            self._withdraw()
        elif _REQUEST_ROW in holders and self._clock.monotonic_ms() - self._acquired_ms >= HANDOVER_AFTER_MS:
            # Hand the lease over with an early expiry, because the relay that requested it may have died since.
            self._run(
                "UPDATE tq_outbox_relay SET holder = ?, until_ms = ? WHERE id = 1",
                holders[_REQUEST_ROW],
                now_ms + IDLE_MS,
            )
            self._run("DELETE FROM tq_outbox_relay WHERE id = 2")
            self.is_held = False
        return self.is_held

    def has_request(self) -> bool:
        """Return whether any relay has asked the holder to hand the lease over. Such a request is the row with ID 2."""
        return bool(self._run("SELECT 1 FROM tq_outbox_relay WHERE id = 2"))

    def request(self) -> None:
        """Ask the relay that holds the lease to hand it over, unless another relay has asked first."""
        # This update changes nothing, but it locks the lease's row (ID 1), so that two relays cannot both add a
        # request.
        self._run("UPDATE tq_outbox_relay SET holder = holder WHERE id = 1")
        if not self.has_request():
            self._insert(_REQUEST_ROW, until_ms=0)  # A request has no expiry time.
            self.is_requested = True

    def shorten(self) -> None:
        """Let the lease expire soon, because this relay has no more rows."""
        self._hold_until(self._clock.wall_ms() + IDLE_MS)

    def release(self) -> None:
        """Give up the lease and any request for it, so that another relay can take over immediately."""
        self._hold_until(0)
        if self.is_requested:
            self._withdraw()

    def forget(self) -> None:
        """Give up the lease and any request without using the database."""
        self.is_held = self.is_requested = False

    def _withdraw(self) -> None:
        self._run("DELETE FROM tq_outbox_relay WHERE id = 2 AND holder = ?", self._name)

    def _hold_until(self, until_ms: int) -> None:
        self._run("UPDATE tq_outbox_relay SET until_ms = ? WHERE id = 1 AND holder = ?", until_ms, self._name)

    def _read_holders(self) -> dict[int, str]:
        return dict(self._run("SELECT id, holder FROM tq_outbox_relay WHERE id IN (1, 2)"))

    def _insert(self, row: int, until_ms: int) -> None:
        self._run(build_insert(self._database.vendor), row, self._name, until_ms)
