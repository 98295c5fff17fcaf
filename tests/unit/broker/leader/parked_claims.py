"""Helpers for workers whose claims are parked."""


def parked_workers(rig, count, n=1, wait_ms=20_000, types=("work",), queues=("default",), first=101):
    """Return workers with one parked claim each, as ``(peer, session, rid)``."""
    members = []
    for number in range(first, first + count):
        peer = rig.connect()
        session = peer.register(number, types, queues)
        members.append((peer, session, peer.send_claim(session, 1, n, wait_ms)))
        rig.settle()
    return members


def fed(members):
    return [number for number, (peer, _, rid) in enumerate(members) if peer.has_reply(rid)]
