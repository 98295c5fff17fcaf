"""Tests for reloading certificates on a running node, and for expiry warnings."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import attrs
import pytest
import structlog.testing

from tests.support.certificates import Signer
from tests.unit.broker.rig import CONFIG
from tests.unit.broker.server.listener import running
from tests.unit.broker.server.tls_client import connect
from tq.broker.server.certificates import CertificateMonitor
from tq.broker.server.tls import ClientTls
from tq.config import Config, TlsSection
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock


class Files:
    """The certificate files of one node."""

    def __init__(self, folder: Path) -> None:
        self.cert, self.key = folder / "node.pem", folder / "node.key"

    def put(self, pair: tuple[str, str]) -> None:
        self.put_certificate(pair[0])
        shutil.copy(pair[1], self.key)

    def put_certificate(self, cert: str) -> None:
        """Write a certificate followed by its CA, which clients would otherwise not have."""
        signers = sorted(self.cert.parent.glob("*-ca.pem"))
        self.cert.write_bytes(b"".join(file.read_bytes() for file in (Path(cert), *signers)))

    @property
    def config(self) -> Config:
        return attrs.evolve(CONFIG, tls=TlsSection(client_cert_file=str(self.cert), client_key_file=str(self.key)))


async def test_new_files_are_loaded_without_dropping_connections(tmp_path: Path) -> None:
    old, new, files = Signer(tmp_path, "old"), Signer(tmp_path, "new"), Files(tmp_path)
    files.put(old.pair("127.0.0.1"))
    tls = ClientTls(files.config, allows_plaintext=False)
    certificates = CertificateMonitor(files.config, tls, None, VirtualClock())
    async with running(files.config, tls) as run:
        before = await connect(run, old.client())
        files.put(new.pair("127.0.0.1"))
        await certificates.reload_if_changed()
        assert (await (await connect(run, new.client())).call(m.Ping)).index
        assert (await before.call(m.Ping)).index


async def test_mismatched_files_are_ignored_until_they_match(tmp_path: Path) -> None:
    signer, files = Signer(tmp_path), Files(tmp_path)
    files.put(signer.pair("127.0.0.1"))
    tls = ClientTls(files.config, allows_plaintext=False)
    certificates = CertificateMonitor(files.config, tls, None, VirtualClock())
    first = tls.context
    cert, key = signer.pair("127.0.0.1")
    with structlog.testing.capture_logs() as logs:
        files.put_certificate(cert)
        for _ in range(3):
            await certificates.reload_if_changed()
        assert tls.context is first
        shutil.copy(key, files.key)
        await certificates.reload_if_changed()
        assert tls.context is not first
    reported = [line["event"] for line in logs]
    assert len(reported) == 2
    assert "keeping the previous certificates" in reported[0]
    assert "does not match the certificate" in reported[0]


@pytest.mark.parametrize(
    ("host", "days", "reason"), [("127.0.0.1", -1, "has expired"), ("elsewhere.example", 90, "is not valid for")]
)
async def test_unacceptable_certificate_does_not_replace_a_valid_one(
    tmp_path: Path, host: str, days: int, reason: str
) -> None:
    now = datetime.now(UTC)
    signer, files = Signer(tmp_path), Files(tmp_path)
    files.put(signer.pair("127.0.0.1", not_after=now + timedelta(days=1)))
    tls, clock = ClientTls(files.config, allows_plaintext=False), VirtualClock(wall_ms=int(now.timestamp() * 1000))
    certificates = CertificateMonitor(files.config, tls, None, clock)
    first = tls.context
    files.put(signer.pair(host, not_after=now + timedelta(days=days)))
    with structlog.testing.capture_logs() as logs:
        for _ in range(3):
            await certificates.reload_if_changed()
    assert tls.context is first
    (reported,) = [line["event"] for line in logs]
    assert reported.startswith("keeping the previous certificates")
    assert "clients may reject" in reported
    assert reason in reported

    clock.jump_wall_ms(2 * 86_400_000)  # The first certificate has expired too, so there is no reason to keep it.
    await certificates.reload_if_changed()
    assert tls.context is not first


@pytest.mark.parametrize(("days", "reported"), [(90, None), (12, "expires in 12 days"), (-1, "has expired")])
def test_expiry_is_reported_in_advance(tmp_path: Path, days: int, reported: str | None) -> None:
    now = datetime.now(UTC)
    files = Files(tmp_path)
    files.put(Signer(tmp_path).pair("127.0.0.1", not_after=now + timedelta(days=days)))
    clock = VirtualClock(wall_ms=int(now.timestamp() * 1000))
    warnings = CertificateMonitor(files.config, None, None, clock).warnings()
    assert warnings == ([f"the certificate in tls.client_cert_file {reported}. Issue a new one"] if reported else [])


def test_world_readable_private_key_is_reported(tmp_path: Path) -> None:
    files = Files(tmp_path)
    files.put(Signer(tmp_path).pair("127.0.0.1"))
    certificates = CertificateMonitor(files.config, None, None, VirtualClock())
    files.key.chmod(0o640)  # Kubernetes mounts secrets with this mode.
    assert certificates.warnings() == []
    files.key.chmod(0o644)
    assert certificates.warnings() == [
        f'tls.client_key_file = "{files.key}" can be read by other users. Run `chmod 600 {files.key}`'
    ]
