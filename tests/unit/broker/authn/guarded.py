"""A node that requires API keys."""

from typing import Any

import attrs

from tests.unit.broker.rig import CONFIG, BrokerRig, Peer
from tq import config
from tq.auth import api_keys
from tq.auth.api_keys import ApiKey
from tq.protocol import messages as m
from tq.sim.random import SeededRandom

ADMIN = api_keys.new(SeededRandom(99))


class Guarded(BrokerRig):
    """A node that requires or accepts API keys."""

    def __init__(self, required: str = "true") -> None:
        super().__init__(settings=attrs.evolve(CONFIG, auth=config.AuthSection(required=required)))  # type: ignore[arg-type]

    def admin_keys(self) -> tuple[ApiKey, ...]:
        return (ADMIN,)

    def connect_with_key(self, key: ApiKey | None) -> Peer:
        return self.connect_with_text(None if key is None else key.text)

    def connect_with_text(self, text: str | None) -> Peer:
        peer = Peer(self)
        peer.call(m.Hello, 1, 1, "test", [], None if text is None else ["key", text])
        return peer


def make_key(peer: Peer, name: str, *permissions: str, seed: int = 1, **more: Any) -> ApiKey:
    key = api_keys.new(SeededRandom(seed))
    create(peer, key, name, *permissions, **more)
    return key


def create(peer: Peer, key: ApiKey, name: str, *permissions: str, **more: Any) -> dict[str, Any]:
    requests = {"id": key.id, "name": name, "secret": ["sha256", key.hash], "permissions": list(permissions), **more}
    reply: m.KeysReply = peer.call(m.Keys, "create", requests)
    return reply.keys[0]
