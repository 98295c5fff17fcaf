"""Lets a broker read the requests of several clients in one batch."""

from typing import Any

from tests.unit.broker.rig import BrokerRig, Peer
from tq.protocol import messages as m

Request = tuple[Any, ...]


def submission(*specs: bytes, atomic: bool = False) -> Request:
    return m.SubmitTask, list(specs), atomic


def send_together(rig: BrokerRig, peers: list[Peer], requests: list[Request]) -> list[int]:
    """Let the broker read the requests in one batch, without running a Raft turn."""
    rids = [peer.ask(*request) for peer, request in zip(peers, requests, strict=True)]

    def serve() -> None:
        for peer in dict.fromkeys(peers):
            peer.serve()

    rig.broker.run_batch(serve)
    return rids
