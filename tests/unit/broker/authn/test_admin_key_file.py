"""Tests for reading ``auth.admin_key_file``."""

import os
from pathlib import Path
from types import SimpleNamespace

import attrs
import pytest
import structlog

from tests.unit.broker.rig import CONFIG
from tq import config
from tq.auth import api_keys
from tq.broker.authn.admin_key_file import AdminKeyFile
from tq.errors import ConfigError
from tq.sim.random import SeededRandom

KEY, OTHER = api_keys.new(SeededRandom(1)), api_keys.new(SeededRandom(2))


def named(path: Path | str) -> config.Config:
    return attrs.evolve(CONFIG, auth=config.AuthSection(admin_key_file=str(path)))


def written(path: Path, text: str, mode: int = 0o600) -> Path:
    path.write_text(text)
    path.chmod(mode)
    return path


def test_no_file_gives_no_keys() -> None:
    assert AdminKeyFile(named("")).keys() == ()


def test_file_is_reread_and_can_hold_two_keys(tmp_path: Path) -> None:
    path = written(tmp_path / "admin", KEY.text + "\n", 0o440)
    file = AdminKeyFile(named(path))
    assert file.keys() == (KEY,)
    path.chmod(0o600)
    path.write_text(f"{OTHER.text}\n{KEY.text}\n")
    assert file.keys() == (OTHER, KEY)
    path.unlink()
    assert file.keys() == ()


def test_world_readable_file_is_accepted_on_read_only_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = written(tmp_path / "admin", KEY.text, 0o444)
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    with structlog.testing.capture_logs() as logs:
        assert AdminKeyFile(named(path)).keys() == (KEY,)
    assert [line["file"] for line in logs] == [str(path)]


def test_unusable_file_is_rejected_at_startup(tmp_path: Path) -> None:
    for path, reason in (
        (tmp_path / "missing", "cannot be read"),
        (written(tmp_path / "words", "password"), "malformed"),
        (written(tmp_path / "open", KEY.text, 0o644), "chmod 600"),
    ):
        with pytest.raises(ConfigError, match=reason) as reported:
            AdminKeyFile(named(path))
        assert "auth.admin_key_file" in reported.value.message
        assert KEY.text not in reported.value.message
