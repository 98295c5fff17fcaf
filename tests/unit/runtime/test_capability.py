"""A capability is probed once, and a failed probe is reported with its reason."""

import asyncio
import importlib
import pkgutil
import threading

import pytest

import tq.runtime
from tq.runtime import capability
from tq.runtime.capability import Capability
from tq.runtime.startup import CAPABILITIES, probe_capabilities


def test_every_capability_is_available_and_probed_at_startup(monkeypatch):
    importlib.import_module("anyio")
    importlib.import_module("multiprocessing")
    modules = [importlib.import_module(f"tq.runtime.{info.name}") for info in pkgutil.iter_modules(tq.runtime.__path__)]
    defined = {value for module in modules for value in vars(module).values() if isinstance(value, Capability)}
    assert defined == set(CAPABILITIES)
    for each in CAPABILITIES:
        monkeypatch.setattr(each, "result", None)
    missing = []
    probe_capabilities(lambda each, reason: missing.append((each.purpose, reason)))
    assert missing == []
    assert all(each.result for each in CAPABILITIES)


@pytest.mark.parametrize(("probe", "reason"), [(lambda: False, "unexpected"), (lambda: {}["_r"], "KeyError")])
def test_failed_probe_warns_once(probe, reason):
    missing = Capability("fly", "It walks.", probe)
    with pytest.warns(RuntimeWarning, match=f"fly.*{reason}.*It walks") as caught:
        assert [missing.is_available(), missing.is_available()] == [False, False]
    assert len(caught) == 1


def test_hanging_probe_counts_as_missing(monkeypatch):
    monkeypatch.setattr(capability, "PROBE_TIMEOUT_S", 0)
    release = threading.Event()
    with pytest.warns(RuntimeWarning):
        assert not Capability("fly", "It walks.", release.wait).is_available()
    release.set()


def test_probe_can_start_a_loop_while_the_caller_runs_one():
    async def ask():
        return Capability("fly", "It walks.", lambda: asyncio.run(asyncio.sleep(0, True))).is_available()

    assert asyncio.run(ask())
