"""Tests that ineffective settings cause warnings, and that conflicting listeners are rejected."""

from pathlib import Path

import pytest

from tq.broker.server import addresses
from tq.broker.server.config_warnings import config_warnings
from tq.config import load
from tq.devserver.brokers import DISK_FREE_MIN_BYTES
from tq.errors import ConfigError

PEERS = ", ".join(f'{{id = "n{n}", peer = "127.0.0.1:2{n}", client = "0.0.0.0:3{n}"}}' for n in (1, 2, 3))


def reported(folder: Path, text: str) -> list[str]:
    file = folder / "n1.toml"
    file.write_text(text)
    return list(config_warnings(load(file, {}).config))


@pytest.mark.parametrize("watermark", [0, DISK_FREE_MIN_BYTES])
def test_disabled_or_development_watermark_causes_no_warning(tmp_path: Path, watermark: int) -> None:
    assert reported(tmp_path, f"[limits]\ndisk_free_min_bytes = {watermark}") == []


def test_defaults_cause_no_warnings(tmp_path: Path) -> None:
    assert reported(tmp_path, "") == []


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ('[node]\nadvertise = "0.0.0.0:7379"', "wildcard address"),
        (f'[cluster]\nsecret_file = "s"\npeers = [{PEERS}]', "client of n1 = "),
        ("[leases]\nlease_ms = 60_000", "leases.session_ms"),
        ("[limits]\ndisk_free_min_bytes = 33_554_431", "33554432"),
        ("[auth]\nrequired = true", "`tq keys new admin.key`"),
        ("[limits]\ndisk_free_min_bytes = 1_000_000_000_000_000", "limits.disk_free_min_bytes"),
    ],
)
def test_ineffective_setting_causes_a_warning(tmp_path: Path, text: str, expected_text: str) -> None:
    assert any(expected_text in warning for warning in reported(tmp_path, text))


@pytest.mark.parametrize("field", ["http", "grpc"])
def test_conflicting_listeners_are_rejected(tmp_path: Path, field: str) -> None:
    file = tmp_path / "n1.toml"
    file.write_text(f'[node]\nlisten = "127.0.0.1:21379"\n[{field}]\nlisten = "0.0.0.0:21379"\n')
    with pytest.raises(ConfigError, match=rf"^{field}.listen = .* same port as node.listen"):
        addresses.resolve_auto_settings(load(file, {}).config)


@pytest.mark.parametrize(
    ("key", "value", "expected_text"),
    [
        ("hosts", "https://tasks.example", "without a scheme"),
        ("hosts", "tasks.example:8080", "scheme, port"),
        ("hosts", "a.example, *.example", '"*.example"'),
        ("hosts", "münchen.example", "xn--"),
        ("hosts", "tasks.example.", "host name"),
        ("origins", "https://Dash.example", "lower case"),
        ("origins", "https://dash.example:443", 'Remove ":443"'),
        ("origins", "http://dash.example:", 'Remove ":"'),
        ("origins", "http://dash.example:80", 'Remove ":80"'),
        ("origins", "https://*.example", "Wildcards"),
        ("origins", "https://münchen.example", "xn--"),
    ],
)
def test_invalid_hosts_and_origins_cause_a_warning(tmp_path: Path, key: str, value: str, expected_text: str) -> None:
    """They are not rejected, because 0.2.0 accepted them."""
    (warning,) = reported(tmp_path, f'[http]\n{key} = "{value}"')
    assert expected_text in warning
