"""Signals that are declared with ``invalid="skip"``."""

import json

import pytest

from tq import App, InvalidRequest, JsonCodec, first, sleep
from tq.testing import memory_broker


class Codec:
    """A codec whose errors are not ``InvalidRequest``. Decoding a string raises ``outage`` while that is set."""

    outage = None

    def encode(self, value, hint):
        return JsonCodec().encode(value, hint)

    def decode(self, data, content_type, hint):
        if isinstance(json.loads(data), str) and self.outage:
            raise self.outage
        return JsonCodec().decode(data, content_type, hint)


def declare_cart(codec, receive):
    app = App(codec=codec)
    added = app.signal("added", str, invalid="skip")

    @app.durable_task(name="cart")
    def cart() -> list[str]:
        items = [receive(added)]
        sleep(10)  # This forces a replay.
        return items

    return app, added, cart


@pytest.mark.parametrize("codec", [JsonCodec, Codec])
@pytest.mark.parametrize("receive", [lambda signal: signal.receive(), lambda signal: first(signal, 600).value])
def test_malformed_values_are_skipped_and_stay_in_the_history(codec, receive):
    app, added, cart = declare_cart(codec(), receive)
    with memory_broker() as broker:
        broker.run(app)
        handle = cart.submit()
        for data in (b"17", b"{"):
            broker.client.signal(handle.id, "added", data, content_type="application/json")
        added.send(handle, "lamp")
        assert handle.result(timeout=12) == ["lamp"]
        steps = broker.client.steps(handle.id).steps
        assert [step.result for step in steps if step.name == "discard added"] == [b"17", b"{"]


@pytest.mark.parametrize("outage", [OSError, RuntimeError])
def test_codec_outage_pauses_the_task_and_skips_nothing(outage):
    codec = Codec()
    app, added, cart = declare_cart(codec, lambda signal: signal.receive())
    with memory_broker() as broker:
        broker.run(app)
        handle = cart.submit()
        codec.outage = outage
        added.send(handle, "lamp")
        broker.advance(5)
        assert handle.status().divergence.cause == "unreadable-input"
        codec.outage = None
        assert handle.result(timeout=600) == ["lamp"]


def test_unknown_choice_is_rejected():
    with pytest.raises(InvalidRequest) as caught:
        App().signal("added", str, invalid="drop")
    assert caught.value.detail["field"] == "invalid"
