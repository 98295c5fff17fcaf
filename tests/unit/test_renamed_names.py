"""Renamed public names keep working, and warn at the line that uses them."""

from __future__ import annotations

import uuid
from contextlib import contextmanager

import pytest
import trio

import tq
from tq.protocol import messages
from tq.testing import memory_broker


@contextmanager
def warns_in_favor_of(new):
    with pytest.warns(DeprecationWarning, match=new) as caught:
        yield
    assert {warning.filename for warning in caught} == {__file__}


@pytest.mark.parametrize("create", [tq.Client, lambda *args, **kwargs: tq.App(*args, **kwargs).client])
def test_old_name_of_unreachable_timeout(create):
    with warns_in_favor_of("unreachable_timeout"):
        client = create("127.0.0.1:1", reach=0, timeout=3_600)
    with client, pytest.raises(tq.BrokerUnavailable):
        client.queues()


def test_old_publish_and_subscribe_methods():
    subscriber, topics, message = uuid.uuid4(), [("news", None)], ("news", "key", b"hello")
    with memory_broker() as broker:
        broker.client.subscribe(subscriber, topics)
        with warns_in_favor_of("publish"):
            assert broker.client.tell(words=[message]) == 1
        with warns_in_favor_of("subscribe"):
            batch = broker.client.hear(ear=subscriber, topics=topics)
    with warns_in_favor_of("messages"):
        assert batch.words == (message,)
    with warns_in_favor_of("MessageBatch|messages"):
        assert tq.Heard(last=batch.last, words=(message,)) == batch


def test_old_key_value_methods():
    async def read(client):
        with warns_in_favor_of("get_key_values"):
            return await client.notes(["key"])

    with memory_broker() as broker:
        with warns_in_favor_of("update_key_values"):
            assert broker.client.change_notes([("set", "key", b"value", 60)]) == [0]
        assert trio.run(read, broker.client.async_client)[1] == [b"value"]


def test_old_handler_parameters():
    handlers = tq.Handlers()
    with warns_in_favor_of("give_up_on|resources"):
        handlers.register("t", lambda payload, context, db: None, gives_up=bool, asks={"db": "pool"})
    handler = handlers.get("t")
    assert (handler.give_up_on, handler.resources) == (bool, {"db": "pool"})
    with pytest.raises(TypeError, match="gives_up"):
        handlers.handler("u", gives_up=bool, give_up_on=bool)


def test_wildcard_import_provides_old_names():
    namespace = {}
    with pytest.warns(DeprecationWarning, match="MessageBatch"):
        exec("from tq import *", namespace)
    assert namespace["Heard"] is tq.MessageBatch


def test_protocol_messages_keep_their_old_names():
    with pytest.warns(DeprecationWarning, match="Hear"):
        assert messages.Hear is messages.PollMessages
    with pytest.warns(DeprecationWarning, match="ear"):
        assert messages.PollMessages(1, ear=bytes(16), topics=[], after=0).ear == bytes(16)
