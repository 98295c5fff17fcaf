"""A 32-bit process rejects everything that would write a broker's files."""

import os
import sys

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import App
from tq.errors import ConfigError
from tq.net.embedded.directory import check_installation


@pytest.fixture(autouse=True)
def _is_32_bit(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "maxsize", 2**31 - 1)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("command", ["broker", "compact", "restore backup", "doctor", "cluster rebuild"])
def test_command_writes_nothing(tmp_path, command):
    (tmp_path / "node.toml").write_text('[node]\ndata_dir = "data"\nlisten = "127.0.0.1:0"\n[http]\nlisten = ""')
    result = run(FakeClient(), *command.split(), "--config", "node.toml")
    assert (result.exit_code, "32-bit" in result.stderr) == (2, True)
    assert os.listdir(tmp_path) == ["node.toml"]


@pytest.mark.parametrize("exists", [False, True])
def test_embedded_queue_gets_no_broker(tmp_path, exists):
    if exists:
        (tmp_path / "users.lock").touch()
    with pytest.raises(ConfigError, match="32-bit"):
        App(f"embedded:{tmp_path}").embedded(concurrency=0).start()
    assert {path.suffix for path in tmp_path.iterdir()} == ({".lock"} if exists else set())
    check_installation()  # An embedded worker can still use a broker elsewhere.
