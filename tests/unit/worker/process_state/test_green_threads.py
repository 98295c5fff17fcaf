"""A worker rejects the monkey patches that would break it, and tolerates the others."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from tq.errors import ConfigError
from tq.worker.process_state.environment import blame_green_patches, describe_green_patches


def test_loading_an_app_that_patches_everything_fails(tmp_path):
    (tmp_path / "patched.py").write_text("from gevent import monkey\nmonkey.patch_all()\n")
    program = "from tq.worker.handlers import load; load('patched')"
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "ConfigError: a worker cannot run under gevent" in result.stderr


def test_harmless_patches_are_tolerated(monkeypatch):
    patcher = SimpleNamespace(is_module_patched={"socket", "ssl", "time"}.__contains__)
    monkeypatch.setitem(sys.modules, "gevent.monkey", patcher)
    assert describe_green_patches() is None
    with pytest.raises(KeyError), blame_green_patches():
        raise KeyError


def test_crash_after_a_late_patch_names_the_library(monkeypatch):
    monkeypatch.setitem(sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched={"thread"}.__contains__))
    with pytest.raises(ConfigError, match="eventlet"), blame_green_patches():
        raise KeyError
