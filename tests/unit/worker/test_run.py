"""The options of ``tq worker``."""

import os

import attrs
import pytest
from structlog.testing import capture_logs

from tq import App
from tq.auth import api_keys
from tq.protocol.addresses import parse
from tq.sim.random import SeededRandom
from tq.worker import run
from tq.worker.handlers import Handlers, LoadedApp


def test_generated_name_has_host_pid_and_random_suffix() -> None:
    name = run.generate_name("c0ffee00")
    assert name.endswith(f"-{os.getpid()}-c0ffee00")
    assert len(name) <= 128


KEYS = [api_keys.new(SeededRandom(seed)).text for seed in (1, 2)]


class AnApp:
    def __init__(self, brokers: str | None) -> None:
        self.brokers = brokers


@pytest.mark.parametrize(
    ("of_app", "are_logged", "there"),
    [(None, False, "told:1"), (None, True, "told:1"), ("app:1", False, "app:1"), ("app:1", True, "told:1")],
)
def test_worker_and_handlers_use_the_same_brokers(of_app: str | None, are_logged: bool, there: str) -> None:
    """The command line overrides the app, which overrides the environment."""
    app = AnApp(of_app)
    options = run.WorkerOptions("m", "told:1", 1, ["q"], None, 1.0, "info", "text", has_explicit_brokers=are_logged)
    assert run.resolve_connection_options(options, LoadedApp(Handlers(), app=app)).addresses == parse(there)
    assert app.brokers == there
    assert run.resolve_connection_options(options, LoadedApp(Handlers())).addresses == parse("told:1")


def test_command_line_key_overrides_the_apps() -> None:
    app = App("app:1", api_key=KEYS[0])
    options = run.WorkerOptions("m", "told:1", 1, ["q"], None, 1.0, "info", "text", has_explicit_brokers=False)
    loaded = LoadedApp(Handlers(), app=app)
    assert run.resolve_connection_options(options, loaded).read_auth() == ["key", KEYS[0]]
    assert run.resolve_connection_options(attrs.evolve(options, access={"api_key": KEYS[1]}), loaded).read_auth() == [
        "key",
        KEYS[1],
    ]
    assert app.access["api_key"] == KEYS[1], "what its handlers submit, too"


def test_handler_cannot_close_the_shared_app() -> None:
    app = App("app:1")
    run.keep_app_open(app)
    client = app.client
    with app:
        pass
    assert app.client is client
    run.keep_app_open(None)


def test_queues_default_to_those_of_the_app() -> None:
    class Shop:
        queues = ("mail", "payments")

    assert run.default_queues(Shop()) == ["mail", "payments"]
    assert run.default_queues(AnApp(None)) == ["default"]
    assert run.default_queues(None) == ["default"]


@pytest.mark.parametrize(
    ("before", "is_explicit", "expected", "warnings"),
    [("", False, "module:1", 0), ("shell:1", False, "shell:1", 1), ("shell:1", True, "shell:1", 0)],
)
def test_module_can_set_the_brokers_unless_they_were_already_set(monkeypatch, before, is_explicit, expected, warnings):
    class Connecting(Exception):
        pass

    def load(_module):
        monkeypatch.setenv("TQ_BROKERS", "module:1")
        return LoadedApp(Handlers(), app=App())

    def resolve(options, _loaded):
        raise Connecting(options.brokers)

    monkeypatch.setenv("TQ_BROKERS", before)
    monkeypatch.setattr(run, "load_or_explain", load)
    monkeypatch.setattr(run, "resolve_connection_options", resolve)
    options = run.WorkerOptions("m", before or "default:1", 1, ["q"], None, 1.0, "info", "text", is_explicit)
    with capture_logs() as logs, pytest.raises(Connecting, match=expected):
        run.run_once(options, ".")
    assert len(logs) == warnings
