"""Tests for API key warnings, usage tracking and the logging of rejections."""

from typing import Any

import pytest
import structlog

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import BrokerRig
from tq import config, limits
from tq.auth import api_keys
from tq.errors import PermissionDenied, Unauthenticated
from tq.protocol import messages as m
from tq.sim.random import SeededRandom


def own_status(peer: Any) -> dict[str, Any]:
    node: dict[str, Any] = peer.call(m.ClusterStatus).status["nodes"][0]
    return node


def test_expiring_key_in_use_causes_a_warning() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    key = make_key(admin, "ci", "submit", expires_in_ms=limits.KEY_EXPIRY_WARNING_MS + 30_000)
    make_key(admin, "idle", "submit", seed=2, expires_in_ms=60_000)
    client = rig.connect_with_key(key)
    assert own_status(admin)["warnings"] == []
    with structlog.testing.capture_logs() as logs:
        rig.clock.advance_ms(61_000)
        rig.tick()
        (warning,) = own_status(admin)["warnings"]
        assert "ci" in warning
        assert "idle" not in warning
        client.close()
        rig.clock.advance_ms(61_000)
        rig.tick()
    assert [line["reason"] for line in logs if line["event"] == "API key settings need attention"] == [warning]
    assert rig.broker.status.node_stats()["keys"] == {"required": 1, "without": 0, "ending": 1}


def test_keyless_clients_are_counted() -> None:
    rig = Guarded("false")
    first, _second = rig.connect(), rig.connect()
    rig.connect_with_key(make_key(first, "ci", "submit"))
    assert own_status(first)["clients_without_key"] == 2
    first.close()
    rig.settle()
    assert rig.broker.authenticator.keyless_client_count == 1


def test_last_use_of_a_key_is_reported() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    client = rig.connect_with_key(make_key(admin, "ci", "submit"))
    make_key(admin, "idle", "submit", seed=2)
    rig.advance_ms(1_000)
    client.close()
    rig.settle()
    left_ms = rig.clock.wall_ms()
    rig.advance_ms(5_000)
    assert {key["name"]: key["used_ms"] for key in admin.call(m.Keys, "list").keys} == {"ci": left_ms, "idle": None}


def test_rejection_logging_is_rate_limited() -> None:
    rig = Guarded()
    with structlog.testing.capture_logs() as logs:
        for second in range(3):
            for seed in range(100):
                with pytest.raises(Unauthenticated):
                    rig.connect_with_key(api_keys.new(SeededRandom(1_000 * (second + 1) + seed)))
            rig.advance_ms(1_000)
    refusals = [line for line in logs if line["event"] == "client rejected"]
    assert [line["rejected"] for line in refusals] == [1, 100, 100]


def test_permission_error_is_logged_on_the_receiving_node() -> None:
    rig = Guarded()
    client = rig.connect_with_key(make_key(rig.connect_with_key(ADMIN), "ci", "submit"))
    with structlog.testing.capture_logs() as logs, pytest.raises(PermissionDenied):
        client.call(m.ListTasks, {})
    assert "listing tasks" in next(line["reason"] for line in logs if line["event"] == "client rejected")


def test_exposed_node_without_keys_causes_a_warning() -> None:
    peers = (config.PeerEntry("n1", "127.0.0.1:1", "broker1:2"),)
    settings = config.Config(cluster=config.ClusterSection(peers=peers), auth=config.AuthSection(required="false"))
    assert not settings.requires_api_keys
    assert "auth.required" in own_status(BrokerRig(settings=settings).connect())["warnings"][0]
    assert config.Config(cluster=config.ClusterSection(peers=peers)).requires_api_keys


@pytest.mark.parametrize(
    ("secret", "keep_ms", "levels"),
    [("old", 60_000, ["note"]), ("new", 60_000, []), ("old", 0, []), ("old", 2 * limits.KEY_EXPIRY_WARNING_MS, [])],
)
def test_connection_with_an_expiring_secret_is_noted(secret: str, keep_ms: int, levels: list[str]) -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    tenant = rig.connect_with_key(make_key(admin, "tenant", "read", seed=3, queues=["own"]))
    old = make_key(admin, "billing", "submit")
    new = api_keys.new(SeededRandom(2), old.id)
    client = rig.connect_with_key(old)
    admin.call(m.Keys, "rotate", {"key": "billing", "secret": ["sha256", new.hash], "keep_ms": keep_ms})
    if secret == "new":
        client.close()
        client = rig.connect_with_key(new)
    status = own_status(admin)
    assert (status["warning_levels"], "billing" in str(status["warnings"])) == (levels, bool(levels))
    assert "billing" not in str(own_status(tenant))
    assert rig.broker.status.node_stats()["keys"]["ending"] == 0
    client.close()
    rig.settle()
    assert own_status(admin)["warnings"] == []
