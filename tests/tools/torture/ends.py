"""Reads every task's final state at the end of a round and appends it to the history."""

import json
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.tools.torture.ledger import End
from tests.tools.torture.recorder import Recorder
from tq import Client
from tq.errors import NotFound

THREADS = 8


def read_ends(client: Client, recorder: Recorder, ids: Sequence[str]) -> int:
    """Record the final state of each task that still exists, and return how many there were."""
    with ThreadPoolExecutor(THREADS) as pool:
        records = [record for record in pool.map(lambda key: _read(client, key), ids) if record is not None]
    for record in records:
        recorder.final(record)
    return len(records)


def read_orders(client: Client, ids: Iterable[str]) -> dict[str, End]:
    """Return the final state of each order that still exists, by ID."""
    by_id = {}
    for id in ids:
        try:
            info = client.get(id)
        except NotFound:
            continue
        by_id[id] = End(info.state, info.reason, None if info.result is None else json.loads(info.result))
    return by_id


def _read(client: Client, key: str) -> dict[str, Any] | None:
    try:
        info = client.get(bytes.fromhex(key))
    except NotFound:
        return None
    rows = [row for row in info.history if row.fence and row.outcome != "stale"]
    return {
        "final": key,
        "state": info.state,
        "fence": info.fence,
        "attempt": info.attempt,
        "crashes": info.crashes,
        "reason": info.reason,
        "body": None if info.result is None else bytes(info.result).decode(),
        "fences": [row.fence for row in rows],
        "outcomes": [row.outcome for row in rows],
        "dropped": info.history_dropped,
    }
