"""A key or a connection URL that is given in the wrong place, or in a damaged form, appears in no error or log line.

``test_leaked_keys.py`` covers the requests that reach a broker.
"""

import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from celery import Celery

from tests.integration.cluster.processes import find_free_ports, tq_within
from tq import App, Client, TqError
from tq.auth import api_keys
from tq.cli import base
from tq.client.notices import UNREACHABLE_AFTER_MS, Notices
from tq.contrib import celery as compatible
from tq.contrib.celery_clients import create_client, redact_url
from tq.protocol.addresses import parse
from tq.sim.random import SeededRandom

KEY = api_keys.new(SeededRandom(5)).text
SECRET = KEY.rpartition("_")[2]
HEAD, TAIL = SECRET[:12], SECRET[12:]
CLOSED = "127.0.0.1:1"
SHOWN_CHARS_MAX = 5
LISTENERS = ("TQ_NODE__LISTEN", "TQ_NODE__PEER_LISTEN", "TQ_NODE__METRICS_LISTEN", "TQ_HTTP__LISTEN")

RECOGNIZABLE = {
    "key": KEY,
    "quoted key": f'"{KEY}"',
    "key with its variable": f"TQ_API_KEY={KEY}",
    "key on two lines": KEY.replace(HEAD, f"{HEAD}\n"),
    "key with a broken ID": f"{KEY[:8]}\r\n  {KEY[8:]}",
    "URL": f"tqs://:{KEY}@{CLOSED}?ca=system",
    "URL without the colon": f"tqs://{KEY}@{CLOSED}",
    "URL without a host": f"tqs://:{KEY}",
    "URL without the at sign": f"tqs://:{KEY}{CLOSED}",
    "URL with the key as a parameter": f"tqs://{CLOSED}?key={KEY}",
    "URL with the key as a path": f"tqs://{CLOSED}/{KEY}",
    "URL on two lines": f"tqs://:{KEY}@{CLOSED}".replace(HEAD, f"{HEAD}\n"),
    "URL on two lines without the colon": f"tqs://{KEY}@{CLOSED}".replace(HEAD, f"{HEAD}\\\n  "),
    "quoted URL": f"'tqs://:{KEY}@{CLOSED}'",
    "URL with a chosen secret": f"tqs://ada:{SECRET}@{CLOSED}",
    "uppercase URL with a chosen secret": f"TQS://ada:{SECRET}@{CLOSED}",
    **{f"URL with {mark} in its secret": f"tqs://ada:{HEAD}{mark}{TAIL}@{CLOSED}" for mark in ",;/?@'"},
}
"""The forms that are masked in any text."""
CHOSEN = {
    "chosen secret": f"ada:{SECRET}",
    **{f"chosen secret with {mark!r}": f"ada:{HEAD}{mark}{TAIL}" for mark in ",; /?"},
    "chosen secret that ends like a port": f"ada:{SECRET}:1",
    "URL with a space in its secret": f"tqs://ada:{HEAD} {TAIL}@{CLOSED}",
    "URL with an encoded secret and no at sign": f"tqs://ada:a%20{SECRET}{CLOSED}",
    "URL with a chosen secret and no host": f"tqs://ada:{SECRET}",
}
"""The forms that are masked where an address, a key or a key's file is expected."""


def connect(*arguments: str, **options: object) -> None:
    with Client(*arguments, **{"unreachable_timeout": 0, **options}) as client:
        client.queues()


def with_variable(name: str) -> Callable[[str], object]:
    def place(text: str) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(name, text)
            connect()

    return place


def command(line: str, **variables: str) -> Callable[[str], object]:
    def place(text: str) -> str:
        environ = {"TQ_BROKERS": CLOSED}
        if line.startswith("config check"):  # It tries the node's ports.
            environ |= {name: f"127.0.0.1:{port}" for name, port in zip(LISTENERS, find_free_ports(4), strict=True)}
        environ |= {name: value.replace("{}", text) for name, value in variables.items()}
        done = tq_within(*(argument.replace("{}", text) for argument in line.split()), **environ)
        return done.stdout + done.stderr

    return place


def in_file(content: str, place: Callable[[str], object]) -> Callable[[str], object]:
    def write(text: str) -> object:
        Path("file").touch(0o600)
        Path("file").write_text(content.replace("{}", text.replace("\\", "").replace("\r", "")))
        return place("file")

    return write


def warn_about_outage(text: str) -> None:
    Notices().on_unreachable(f"unix:/run/{text}: No such file or directory", UNREACHABLE_AFTER_MS)


CONNECTION_PLACES = {
    "brokers": connect,
    "api_key": lambda text: connect(api_key=text),
    "api_key as a path": lambda text: connect(api_key=Path(text)),
    "ca_file": lambda text: connect(ca_file=text),
    "App": lambda text: repr(App(text)),
    **{name: with_variable(name) for name in ("TQ_BROKERS", "TQ_API_KEY", "TQ_API_KEY_FILE", "TQ_CA_FILE")},
    **{name: command(f"queues {name} {{}}") for name in ("--brokers", "--api-key", "--api-key-file", "--ca-file")},
    "TQ_BROKERS of a command": command("queues", TQ_BROKERS="{}"),
    "key file": in_file("{}", lambda file: connect(api_key=Path(file))),
    "CA file": in_file("{}", lambda file: connect(ca_file=file)),
    "key to revoke": command("keys revoke {}"),
    "admin key file": in_file("{}", command("config check", TQ_AUTH__ADMIN_KEY_FILE="{}")),
    "auth.admin_key_file": command("config check", TQ_AUTH__ADMIN_KEY_FILE="{}"),
    "Celery's URL": lambda text: create_client(text, {}).close(),
    "Celery's banner": redact_url,
    "Celery's options": lambda text: create_client(f"tq://{CLOSED}", {"ca_file": text}),
    "the Celery-compatible API": lambda text: repr(compatible.Celery(broker=text).tq),
}
OTHER_PLACES = {
    "timeout": lambda text: connect(timeout=text),
    "embedded queue": lambda text: connect(f"embedded:/missing/{text}"),
    "warning about an outage": warn_about_outage,
    "result backend": lambda text: compatible.Celery(backend=text),
    "command": command("{}"),
    "extra argument": command("doctor {}"),
    "unquoted --brokers": lambda text: tq_within("doctor", "--brokers", *text.split()).stderr,
    "--timeout": command("queues --timeout {}"),
    "--config": command("config check --config {}"),
    "configuration file": in_file("{}", command("config check --config {}")),
    "number in the configuration": command("config check", TQ_LEASES__LEASE_MS="{}"),
    "address in the configuration": command("config check", TQ_NODE__LISTEN="{}"),
}
CASES = [
    pytest.param(place, forms, id=name)
    for places, forms in ((CONNECTION_PLACES, RECOGNIZABLE | CHOSEN), (OTHER_PLACES, RECOGNIZABLE))
    for name, place in places.items()
]


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TQ_BROKERS", CLOSED)
    monkeypatch.setattr(base, "CONNECT_TIMEOUT_S", 0)


def shows_secret(text: str) -> bool:
    starts = range(len(SECRET) - SHOWN_CHARS_MAX)
    return any(SECRET[start : start + SHOWN_CHARS_MAX + 1].lower() in text.lower() for start in starts)


@pytest.mark.parametrize(("place", "forms"), CASES)
def test_secret_is_not_shown(
    place: Callable[[str], object], forms: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    leaks = {}
    for name, text in forms.items():
        caplog.clear()
        try:
            shown = str(place(text))
        except TqError as error:
            shown = "".join(traceback.format_exception(error, limit=0)) + str(error.detail)
        if shows_secret(shown + caplog.text):
            leaks[name] = shown + caplog.text
    assert leaks == {}


@pytest.mark.parametrize("text", RECOGNIZABLE.values(), ids=RECOGNIZABLE)
def test_key_never_becomes_a_host_name(text: str) -> None:
    with suppress(TqError):
        assert not shows_secret(str(parse(text)))


def test_celery_report_hides_a_key_without_the_colon(caplog: pytest.LogCaptureFixture) -> None:
    url = RECOGNIZABLE["URL without the colon"]
    app = Celery(broker=url, backend=url, set_as_current=False)
    assert not shows_secret(app.backend.as_uri() + app.bugreport() + caplog.text)
    assert "result_backend" in caplog.text
