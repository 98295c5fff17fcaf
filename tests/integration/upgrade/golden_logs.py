"""Reads, writes and replays *golden logs*: logs with the state digest that a release computed after each entry.

No running cluster uses the rules of old formats, so these logs are their only protection. ``record_logs.py`` records
them. Never change or regenerate a recorded log.

Each file in ``logs/`` is a compressed CBOR array of ``[commit, settings, entries, digests]``.
"""

import lzma
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import cbor2

from tq.model import cbor
from tq.statemachine.apply import Settings, StateMachine
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore

RANDOM_LOGS: Final = Path(__file__).parent / "logs" / "random"
"""Long logs of random commands, with one file for each format."""
RULE_LOGS: Final = Path(__file__).parent / "logs" / "rules"
"""Minimal logs on which a rule has an effect, with one file for each constant of ``replay_only.py``."""
DIGEST_BYTES: Final = 6  # Digests do not compress, so only their start is stored.
_REPLAY_IN_RELEASE: Final = """
import sys
import cbor2
try:
    from tq.statemachine.apply import Settings, StateMachine as Machine
except ImportError:
    from tq.machine.apply import Machine
    from tq.machine.settings import Settings
try:
    from tq.store.digest import state_digest
except ImportError:
    from tq.store.dump import state_digest
from tq.store.memory import MemoryStore
assert sys.modules["tq"].__file__.startswith(sys.argv[1])
for settings, entries in cbor2.load(sys.stdin.buffer):
    store = MemoryStore()
    machine = Machine(store.txn, Settings(*settings))
    for index, data in entries:
        machine.apply(index, data)
        print(state_digest(store.txn).hex(), end=" ")
    print()
"""


class Log(NamedTuple):
    """The ``(index, data)`` of each entry, and the leading fields of the ``Settings`` that apply at the start."""

    settings: Sequence[int]
    entries: Sequence[tuple[int, bytes]]

    @property
    def format(self) -> int:
        """The highest format of any entry."""
        return int(max([cbor.loads_entry(data)[0] for _index, data in self.entries]))


class GoldenLog(NamedTuple):
    commit: str
    log: Log
    digests: Sequence[bytes]


def load(path: Path) -> list[GoldenLog]:
    rows = cbor2.loads(lzma.decompress(path.read_bytes()))
    return [GoldenLog(commit, Log(settings, entries), digests) for commit, settings, entries, digests in rows]


def load_rule_logs(constant: str) -> list[GoldenLog]:
    path = RULE_LOGS / f"{constant}.xz"
    return load(path) if path.exists() else []


def append(path: Path, logs: Sequence[GoldenLog]) -> None:
    rows = [[commit, *log, digests] for commit, log, digests in [*(load(path) if path.exists() else []), *logs]]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(lzma.compress(cbor2.dumps(rows)))


def replay(log: Log, *, is_restarted: bool = False) -> Iterator[bytes]:
    """Yield the digest after each entry. ``is_restarted`` recreates the state machine from the store before each."""
    txn, settings = MemoryStore().txn, Settings(*log.settings)
    machine = StateMachine(txn, settings)
    for index, data in log.entries:
        if is_restarted:
            machine = StateMachine(txn, settings)
        machine.apply(index, data)
        yield state_digest(txn)[:DIGEST_BYTES]


def replay_in_release(code: Path, logs: Sequence[Log]) -> list[list[bytes]]:
    """Return the digests of each log, as computed by the release in the directory ``code``."""
    process = subprocess.run(
        [sys.executable, "-P", "-c", _REPLAY_IN_RELEASE, str(code)],
        env={"PYTHONPATH": str(code)},
        input=cbor2.dumps(logs),
        capture_output=True,
        check=False,
        timeout=600,
    )
    assert process.returncode == 0, process.stderr.decode()
    lines = process.stdout.decode().splitlines()
    return [[bytes.fromhex(digest)[:DIGEST_BYTES] for digest in line.split()] for line in lines]


def any_diverges(logs: Sequence[GoldenLog]) -> bool:
    return any(find_divergence(log, digests) is not None for _commit, log, digests in logs)


def find_divergence(log: Log, digests: Sequence[bytes], *, is_restarted: bool = False) -> int | None:
    """Return the index of the first entry after which the current code has another digest, or None."""
    actual_digests = replay(log, is_restarted=is_restarted)
    for (index, _data), actual, expected in zip(log.entries, actual_digests, digests, strict=True):
        if actual != expected:
            return index
    return None
