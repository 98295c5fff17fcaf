"""The recorded process: ``python -m tests.system.powerloss.recorded ROOT ACK_LOG SEED PROCESS_COUNT STEPS``.

It runs the node of ``tests/simulation/cluster/one_node.py`` on a real disk. Before any later disk write, it appends
each acknowledgement to the acknowledgement log as one line of JSON: committed entries, terms as leader, history records
and clock changes. If the acknowledgement log is not empty, it continues where the previous process was killed.
"""

import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import structlog

from tests.simulation.cluster.one_node import BrokerProcess, SimHost
from tq.model.task_spec import parse
from tq.raft.commit_queue import Entry
from tq.raft.node import Node
from tq.store.lmdb_store import LmdbStore
from tq.system import RealDisk

STORE_DIRECTORY = "store"
MAP_BYTES = 1 << 43  # LMDB stores this size. A smaller one would grow with the free disk space, which varies.


class RealHost(SimHost):
    def __init__(self, root: str, seed: int, ack_log: int | None) -> None:
        super().__init__(seed, late=False, payload_bytes_max=6_000)
        self._root = root
        self._ack_log = ack_log
        self._node: Node | None = None
        self._open()

    def _open(self) -> None:
        self.disk = RealDisk(self._root)
        self.store = LmdbStore.open(self.disk, STORE_DIRECTORY, self.clock, map_bytes=MAP_BYTES, maps_free_space=True)

    def on_start(self, node: Node) -> None:
        self._node = node

    def crash(self) -> None:
        self.close()
        self._open()

    def close(self) -> None:
        if self._node is not None:  # None if the node never started.
            self._node.close()
        self.store.close()
        self.disk.unlock()

    def pass_time(self, ms: int) -> None:
        super().pass_time(ms)
        self._note({"wall_ms": self.clock.wall_ms()})

    def load_acknowledgements(self, ack_log: Iterable[str]) -> None:
        """Load the acknowledgements recorded for an earlier process, and continue from its last time."""
        wall_ms = self.clock.wall_ms()
        for line in ack_log:
            note = json.loads(line)
            if "entry" in note:
                index, term, data = note["entry"]
                self.entries[index] = (term, bytes.fromhex(data))
            elif "term" in note:
                self.led.append(note["term"])
            elif "wall_ms" in note:
                wall_ms = note["wall_ms"]
            else:
                self.resume(note["history"])
        self.clock.advance_ms(wall_ms - self.clock.wall_ms())
        submitted = {raw for line in self.lines for raw in _specs(json.loads(line))}
        self.specs = sorted(map(bytes.fromhex, submitted), key=lambda raw: parse(raw).id)

    def check_power(self) -> None:
        pass

    def committed(self, entry: Entry) -> None:
        is_new = entry.index not in self.entries
        super().committed(entry)
        if is_new:
            self._note({"entry": [entry.index, entry.term, entry.data.hex()]})

    def leads(self, term: int) -> None:
        super().leads(term)
        self._note({"term": term})

    def _write(self, record: dict[str, Any]) -> None:
        super()._write(record)
        self._note({"history": record})

    def _note(self, record: dict[str, Any]) -> None:
        if self._ack_log is not None:
            line = json.dumps(record).encode() + b"\n"
            assert os.write(self._ack_log, line) == len(line)


def _specs(record: dict[str, Any]) -> list[str]:
    return [row[1] for row in record["tasks"]] if record.get("call") == "submit" else []


def main(root: str, ack_log: str, seed: int, process_count: int, steps: int) -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    descriptor = os.open(ack_log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    host = RealHost(root, seed, descriptor)
    host.load_acknowledgements(Path(ack_log).read_text().splitlines())
    for _ in range(process_count):
        process = BrokerProcess(host)
        for _ in range(steps):
            process.step()
        if host.random.below(2):
            process.stop()
        host.crash()
    host.close()
    print("done")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), int(sys.argv[5]))
