"""A consumer of tq's protocol without heartbeats, threads or error handling, like the plain pika consumer."""

import argparse
import itertools
import json
import os
import signal
import socket
from collections.abc import Iterator
from typing import Any

import cbor2

from tests.tools.peers import mark, on_tq
from tq import limits
from tq.model.enums import COMPLETE
from tq.model.positions import GRANT_FENCE, GRANT_SPEC
from tq.protocol import codec
from tq.protocol import messages as m
from tq.protocol.frames import HEADER_BYTES
from tq.protocol.peer import build_hello


class Consumer:
    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb", limits.MIB)
        self._rids: Iterator[int] = itertools.count(1)
        self._session = os.urandom(limits.ID_BYTES)
        self._send(build_hello("bare", None))
        self._receive(m.HelloReply)
        self._send(m.RegisterWorker(next(self._rids), self._session, "bare", [on_tq.ran.name], ["default"]))
        self._receive(m.RegisterReply)

    def drain(self, claim_size: int) -> None:
        """Run tasks until the queue is empty. Each claim is sent before the previous claim's tasks run."""
        self._send(m.ClaimTask(next(self._rids), self._session, 0, [], claim_size, 0))
        reports: list[m.Message] = []
        for seq in itertools.count(1):
            _rid, _index, grants = self._receive(m.ClaimReply)
            if not grants:
                break
            self._send(*reports, m.ClaimTask(next(self._rids), self._session, seq, [], claim_size, 0))
            reports = [m.TaskResult(next(self._rids), self._session, [*map(run_task, grants)])]
        self._send(*reports, m.DeregisterWorker(next(self._rids), self._session))
        self._receive(m.DeregisterReply)

    def _send(self, *messages: m.Message) -> None:
        self._socket.sendall(b"".join(map(codec.encode, messages)))

    def _receive(self, kind: type[m.Message]) -> Any:
        while True:
            frame = self._input.read(int.from_bytes(self._input.read(HEADER_BYTES - 1)))
            if frame[0] == kind.TYPE:
                return cbor2.loads(frame[1:])
            if frame[0] == m.ErrorReply.TYPE:
                raise ConnectionError(f"the broker responded with {codec.decode(frame[0], frame[1:])}")


def run_task(grant: list[Any]) -> list[Any]:
    id, _type, payload, *_options = cbor2.loads(grant[GRANT_SPEC])
    mark.run_task(**json.loads(payload))
    return [id, grant[GRANT_FENCE], COMPLETE, ["", b""]]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--claim", type=int, required=True)
    Consumer(os.environ["TQ_BROKERS"].split(",")[0]).drain(parser.parse_args().claim)
    signal.pause()  # The benchmark takes a worker's exit for a failure.
