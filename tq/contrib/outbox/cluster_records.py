"""The database's record of the cluster at each broker address.

An address such as ``127.0.0.1:7379`` leads to another cluster on every machine, and the writer of a row may never have
reached a broker. The first writer or relay that does reach one therefore records its cluster's ID.

A record is a row of ``tq_outbox_relay`` whose ID is a negative hash of the address. It needs no migration, and earlier
releases ignore it.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from tq.client.sync_client import Client
from tq.contrib.outbox.relay_lease import HOLDER_CHARS_MAX, build_insert, hash_to_id
from tq.protocol.addresses import format_address
from tq.system import RealClock

NO_ADDRESS: Final = "(default)"
"""Stands for the address in the rows of a writer that has no configured brokers."""


class Record(NamedTuple):
    cluster_id: str
    recorded_ms: int
    address: str


def list_addresses(client: Client) -> list[str]:
    """Return the addresses that the client writes into its rows."""
    return [format_address(address) for address in client._operations.destination] or [NO_ADDRESS]


class ClusterRecords:
    """Reads and writes the records with ``run``, which takes a statement and the values of its ``?`` placeholders."""

    def __init__(self, run: Callable[..., list[Any]], vendor: str) -> None:
        self._run = run
        self._vendor = vendor

    def read(self, addresses: Iterable[str] | None = None) -> list[Record]:
        """Return the records of these addresses, or all records."""
        ids = None if addresses is None else ", ".join(str(-hash_to_id(address)) for address in addresses)
        rows = self._run(f"SELECT holder FROM tq_outbox_relay WHERE id {'< 0' if ids is None else f'IN ({ids})'}")
        fields = (str(holder).split(" ", 2) for (holder,) in rows)
        return [Record(each[0], int(each[1]), each[2]) for each in fields if len(each) == 3 and each[1].isdecimal()]

    def add(self, cluster_id: str, addresses: list[str]) -> None:
        """Record the cluster for the addresses, unless one of them has a record. Usually, this only reads."""
        if not self.read(addresses):
            self._insert(cluster_id, addresses)

    def replace(self, cluster_id: str, addresses: list[str]) -> None:
        for address in addresses:
            self._run("DELETE FROM tq_outbox_relay WHERE id = ?", -hash_to_id(address))
        self._insert(cluster_id, addresses)

    def _insert(self, cluster_id: str, addresses: list[str]) -> None:
        for address in sorted(addresses):  # Concurrent transactions then lock the rows in the same order.
            holder = f"{cluster_id} {RealClock().wall_ms()} {address}"[:HOLDER_CHARS_MAX]
            self._run(build_insert(self._vendor), -hash_to_id(address), holder, 0)
