"""The lease that lets one of several equivalent relays poll an idle outbox, so that the others stay quiet.

It is separate from the lease for sending, which an idle relay does not hold. A script's ``Relay.send``, a burst and a
relay of an earlier release therefore never wait for it. Relays are equivalent if their API keys have the same rights
in the same cluster. Each such group has one row in ``tq_outbox_relay``.
"""

from tq.contrib.outbox.database import Database
from tq.contrib.outbox.relay_lease import HOLDER_CHARS_MAX, LEASE_MS, build_insert, hash_to_id
from tq.system import RealClock


class PollingLease:
    """One relay's view of its group's lease. The caller opens the transactions."""

    def __init__(self, database: Database, name: str, cluster_id: str, rights: str) -> None:
        self.cluster_id = cluster_id
        self._database = database
        self._id = hash_to_id(f"{cluster_id} {rights}")
        self._holder = f"{cluster_id} {name}"[:HOLDER_CHARS_MAX]
        self._clock = RealClock()
        self._until_ms = 0  # The expiry when this relay last looked.
        self._is_own = False

    @property
    def is_held(self) -> bool:
        return self._is_own and self._is_current()

    def is_available(self) -> bool:
        """Return whether no other relay holds the lease. The database is read only after the last known expiry."""
        if not self._is_own and not self._is_current():
            self._read()
        return self._is_own or not self._is_current()

    def acquire(self) -> None:
        """Take or renew the lease, unless another relay has been faster."""
        now_ms, run = self._clock.wall_ms(), self._database.run
        if not self._until_ms:
            run(build_insert(self._database.vendor), self._id, self._holder, 0)
        run(
            "UPDATE tq_outbox_relay SET holder = ?, until_ms = ? "
            "WHERE id = ? AND (holder = ? OR until_ms NOT BETWEEN ? AND ?)",
            *(self._holder, now_ms + LEASE_MS),
            *(self._id, self._holder, now_ms, now_ms + 2 * LEASE_MS),
        )
        self._read()

    def release(self) -> None:
        statement = "UPDATE tq_outbox_relay SET until_ms = ? WHERE id = ? AND holder = ?"
        self._database.run(statement, self._clock.wall_ms() - 1, self._id, self._holder)
        self._is_own, self._until_ms = False, 0

    def _is_current(self) -> bool:
        return 0 <= self._until_ms - self._clock.wall_ms() <= 2 * LEASE_MS  # A later expiry is implausible.

    def _read(self) -> None:
        rows = self._database.run("SELECT holder, until_ms FROM tq_outbox_relay WHERE id = ?", self._id)
        holder, self._until_ms = rows[0] if rows else (None, 0)
        self._is_own = holder == self._holder


def find_last_contact_ms(database: Database, cluster_id: str) -> int:
    """Return a time at which the cluster was still running, or 0. A holder renews only after reaching its cluster."""
    ((until_ms,),) = database.run(
        "SELECT MAX(until_ms) FROM tq_outbox_relay WHERE id > 0 AND holder LIKE ?", f"{cluster_id} %"
    )
    return 0 if until_ms is None else int(until_ms) - LEASE_MS
