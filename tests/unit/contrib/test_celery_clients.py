"""Handling of the tq URLs in Celery's configuration."""

import pytest
from celery import Celery
from kombu.utils.url import maybe_sanitize_url

from tq.auth import api_keys
from tq.contrib.celery_clients import get_backend_options, parse_url, redact_url
from tq.protocol.addresses import format_url, parse_ca
from tq.sim.random import SeededRandom


@pytest.mark.parametrize("url", ["tq://:{}@a:1", "tq://{}@a:1,b:2", "tq://{}", "tq://a:1/{}", "tq://:{}@a:1;tq://{}:1"])
def test_api_key_is_redacted_anywhere_in_a_url(url: str) -> None:
    key = api_keys.new(SeededRandom(7)).text
    secret = key.rpartition("_")[2]
    shown = redact_url(url.format(key, key))
    assert secret not in shown
    assert shown.startswith("tq://")


@pytest.mark.parametrize("broker", ["tqs://:key@a,b?ca=A", "tqs://:key@a,b/?ca=A", "tqs://:key@a?ca=A;tqs://b"])
@pytest.mark.parametrize(
    ("backend", "key", "ca"),
    [
        ("tqs://a", "key", "A"),
        ("tqs://b:7379/", "key", "A"),
        ("tqs://b;tqs://c", "key", "A"),
        ("tqs://b?ca=B", "key", "B"),
        ("tqs://c", None, None),
        ("tq://a", None, None),
        ("tq://", None, None),
    ],
)
def test_backend_inherits_the_ca_with_the_key(broker: str, backend: str, key: str | None, ca: str | None) -> None:
    app = Celery(broker=broker, backend=backend, set_as_current=False)
    assert get_backend_options(app.conf, backend).get("api_key") == key
    assert parse_ca(parse_url(app.backend.as_uri(include_password=True))[0]) == ca


def test_celery_can_mask_a_url_with_several_brokers() -> None:
    url = format_url([("broker1", 7379), ("broker2", 7379)], "system", ":ada:planted-password")
    app = Celery(backend=url, set_as_current=False)
    for masked in (maybe_sanitize_url(url), app.conf.humanize(), app.backend.as_uri()):
        assert ("broker2" in masked, "planted" in masked) == (True, False)


def test_backend_does_not_inherit_a_ca_that_the_broker_overrides(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TQ_CA_FILE", "private.pem")
    app = Celery(broker="tqs://:key@a?ca=system", backend="tqs://a", set_as_current=False)
    app.conf.broker_use_ssl = {"ca_certs": "private.pem"}
    assert app.backend.as_uri(include_password=True) == "tqs://a"
