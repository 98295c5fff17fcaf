"""Lets a test see what tq does after a private interface has changed."""

import pytest


def assert_probe_fails(monkeypatch, capability):
    """Probe the capability again, and check that it is reported as missing. It stays missing until the test ends."""
    monkeypatch.setattr(capability, "result", None)
    with pytest.warns(RuntimeWarning, match=capability.purpose):
        assert not capability.is_available()


def remove(monkeypatch, capability):
    """Make the capability's probe fail, as it would after an attribute was renamed."""

    def probe():
        raise AttributeError("renamed")

    monkeypatch.setattr(capability, "probe", probe)
    assert_probe_fails(monkeypatch, capability)
