"""Tests for ``tq certs``."""

import json
import time
from pathlib import Path

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq.broker.server import tls
from tq.config import Config, NodeSection, TlsSection


def certs(folder: Path, *arguments: str) -> tuple[int, str]:
    result = run(FakeClient(), "certs", *arguments, "--directory", str(folder), now=time.time)
    return result.exit_code, result.stderr


def test_nodes_and_clients_accept_the_certificates(tmp_path: Path) -> None:
    code, stderr = certs(tmp_path, "ca")
    assert code == 0
    assert "ca.pem and ca.key, valid until 20" in stderr
    assert certs(tmp_path, "issue", "n1", "--host", "broker1.example", "--host", "127.0.0.1", "--host", "::1")[0] == 0
    assert [file.stat().st_mode & 0o077 for file in (tmp_path / "ca.key", tmp_path / "n1.key")] == [0, 0]
    files = TlsSection(str(tmp_path / "ca.pem"), str(tmp_path / "n1.pem"), str(tmp_path / "n1.key"))
    warnings: list[str] = []
    tls.peer_contexts(files, warnings.append)
    for host in ("broker1.example", "127.0.0.1", "[::1]"):
        tls.client_context(Config(node=NodeSection(listen=f"{host}:7379"), tls=files), warnings.append)
    assert warnings == []
    tls.client_context(Config(node=NodeSection(listen="broker2.example:7379"), tls=files), warnings.append)
    assert "clients may reject this node's certificate: Hostname mismatch" in warnings[0]


def test_files_are_overwritten_only_with_replace(tmp_path: Path) -> None:
    certs(tmp_path, "ca")
    issue = ("issue", "n1", "--host", "a", "--days", "30")
    certs(tmp_path, *issue)
    first = (tmp_path / "n1.pem").read_bytes()
    code, stderr = certs(tmp_path, *issue)
    assert (code, (tmp_path / "n1.pem").read_bytes()) == (2, first)
    assert "--replace" in stderr
    assert certs(tmp_path, *issue, "--replace")[0] == 0
    assert (tmp_path / "n1.pem").read_bytes() != first


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("n1", "--host", "a:7379"), "without a port"),
        (("n1", "--host", "no such host"), "without a port"),
        (("n1",), "--host"),
        (("ca", "--host", "a"), "file name"),
        (("../n1", "--host", "a"), "file name"),
        (("n" * 65, "--host", "a"), "maximum is 64"),
    ],
)
def test_invalid_names_and_hosts_are_rejected(tmp_path: Path, arguments: tuple[str, ...], expected: str) -> None:
    certs(tmp_path, "ca")
    code, stderr = certs(tmp_path, "issue", *arguments)
    assert code == 2
    assert expected in stderr


def test_missing_or_invalid_ca_is_reported(tmp_path: Path) -> None:
    code, stderr = certs(tmp_path, "issue", "n1", "--host", "a")
    assert code == 2
    assert "ca.pem: No such file or directory" in stderr
    assert "`tq certs ca`" in stderr
    certs(tmp_path, "ca")
    (tmp_path / "ca.key").write_text("nonsense")
    assert "cannot sign" in certs(tmp_path, "issue", "n1", "--host", "a")[1]


def test_json_output_lists_the_files(tmp_path: Path) -> None:
    result = run(FakeClient(), "certs", "ca", "--directory", str(tmp_path), "-o", "json")
    assert json.loads(result.stdout)["cert_file"] == str(tmp_path / "ca.pem")
