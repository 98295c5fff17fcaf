"""The complete wording of the broker's messages. Other tests check error codes, details and values."""

import io
from pathlib import Path

import pytest
from syrupy.assertion import SnapshotAssertion

from tests.unit.broker.rig import SESSION, BrokerRig
from tq import config, limits
from tq.broker.offline import backup_file
from tq.broker.server.config_warnings import config_warnings
from tq.errors import TqError
from tq.protocol import messages as m

INVALID_REQUESTS = {
    "empty batch": (m.SubmitTask, [], False),
    "unknown session": (m.Heartbeat, SESSION, []),
    "unknown backup": (m.Backup, bytes(limits.ID_BYTES)),
    "unknown key operation": (m.Keys, "rename"),
    "unknown key argument": (m.Keys, "revoke", {"name": "ci"}),
    "unknown cluster operation": (m.ChangeCluster, "split", {}),
    "transfer to an unknown node": (m.ChangeCluster, "transfer", {"to": "n9"}),
    "transfer without other voters": (m.ChangeCluster, "transfer", {}),
    "add to a single node": (m.ChangeCluster, "add", {"node": "n2"}),
    "remove without a node": (m.ChangeCluster, "remove", {}),
    "rebuild the leader": (m.ChangeCluster, "replace", {"node": "n1"}),
    "rebuild an unknown node": (m.ChangeCluster, "replace", {"node": "n9"}),
}


def test_request_errors(snapshot: SnapshotAssertion) -> None:
    rig = BrokerRig()
    client = rig.connect()
    errors = {case: client.error(client.ask(*request)) for case, request in INVALID_REQUESTS.items()}
    assert {case: f"{error.code}: {error.message}" for case, error in errors.items()} == snapshot


def test_configuration_warnings(tmp_path: Path, snapshot: SnapshotAssertion) -> None:
    settings = config.Config(
        node=config.NodeSection(advertise="0.0.0.0:7379", data_dir=str(tmp_path / "data")),
        leases=config.LeasesSection(lease_ms=60_000),
        auth=config.AuthSection(required="true"),
    )
    assert list(config_warnings(settings)) == snapshot


def test_backup_file_errors(snapshot: SnapshotAssertion) -> None:
    header = backup_file.BackupHeader(1, 4, b"digest", 0, "id", "name", "0.3.0").encode()
    files = {
        "other file": b"something else",
        "truncated header": header[:15],
        "newer format": header[:11] + b"\x09" + header[12:],
        "corrupt header": header[:-1] + b"!",
        "truncated state": header + b"ab",
        "corrupt state": header + b"abcd",
    }
    messages = {}
    for case, data in files.items():
        stream = io.BytesIO(data)
        with pytest.raises(TqError) as raised:
            list(backup_file.read_state(stream, backup_file.read_header(stream)))
        messages[case] = raised.value.message
    assert messages == snapshot
