"""A child process applies its worker's connection options to the app."""

import os
from pathlib import Path

import pytest

from tq import App
from tq.worker.connection_overrides import ConnectionOverrides, apply_inherited


def inherit(monkeypatch, app, overrides):
    variables = overrides.to_environ()
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    apply_inherited(app)
    assert not variables.keys() & os.environ.keys()


@pytest.mark.parametrize(
    ("app_brokers", "worker_brokers", "expected"),
    [
        ("app:1", "worker:1", ("worker:1", "worker key")),
        ("app:1", "app:1", ("app:1", "app key")),
        ("app:1", None, ("app:1", "app key")),
        (None, "worker:1", ("worker:1", "app key")),
    ],
)
def test_app_keeps_its_key_unless_its_brokers_are_replaced(monkeypatch, app_brokers, worker_brokers, expected):
    app = App(app_brokers, api_key="app key")
    inherit(monkeypatch, app, ConnectionOverrides(worker_brokers, {"api_key": "worker key"}))
    assert (app.brokers, app.access["api_key"]) == expected


def test_key_file_and_tls_options_reach_the_app(monkeypatch):
    app = App()
    inherit(monkeypatch, app, ConnectionOverrides(None, {"api_key": Path("worker.key"), "tls": True, "insecure": True}))
    assert app.access == {"api_key": Path.cwd() / "worker.key", "tls": True, "ca_file": None, "insecure": True}
