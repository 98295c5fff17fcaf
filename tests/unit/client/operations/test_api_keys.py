"""The client's API key and audit methods, against a complete broker."""

import pytest

from tq import Conflict, InvalidRequest, InvalidState, NotFound
from tq.auth import api_keys
from tq.client.operations.api_keys import KeyInfo
from tq.sim.random import SeededRandom
from tq.testing import memory_broker


def test_key_is_generated_locally_and_registered() -> None:
    with memory_broker() as broker:
        client = broker.client
        created = client.create_key("ci", "app", queues=["mail.*"], expires_in=60, rate=500)
        assert created.key is not None
        assert api_keys.parse(created.key).id == created.id
        assert (created.role, created.queues, created.rate, created.expires_at) == (
            "app",
            ("mail.*",),
            500,
            created.created_at + 60,
        )
        assert created.key not in repr(created)
        again = client.create_key("ci", "app", queues=["mail.*"], expires_in=60, rate=500, key=created.key)
        assert again == created
        with pytest.raises(Conflict):
            client.create_key("ci", "viewer", key=created.key)
        assert [(one.name, one.key) for one in client.list_keys()] == [("ci", None)]


def test_rotate_and_revoke() -> None:
    with memory_broker() as broker:
        client = broker.client
        created = client.create_key("ci", ["submit", "work"])
        assert created.role == "worker"
        other = client.rotate_key("ci")
        assert (other.id, other.key is None or other.key == created.key) == (created.id, False)
        assert other.old_secret_until is not None
        assert client.rotate_key("ci", secret=other.key) == other
        assert client.revoke_key("ci").revoked
        with pytest.raises(NotFound):
            client.rotate_key("ci")
        with pytest.raises(InvalidState):
            client.rotate_key(created.id)
        assert [(change.what, change.outcome) for change in client.audit()] == [
            ("key.revoke", ""),
            ("key.rotate", ""),
            ("key.rotate", ""),
            ("key.create", ""),
        ]
        assert [change.what for change in client.audit(what="key.re", limit=2)] == ["key.revoke"]
        assert client.audit(by="ben") == client.audit(since=created.created_at + 9_999) == []


def test_invalid_arguments_are_rejected_before_sending() -> None:
    with memory_broker() as broker:
        client = broker.client
        for wrong in ({"role": "boss"}, {"role": ["fly"]}, {"queues": "mail"}, {"rate": 0}, {"key": "secret"}):
            with pytest.raises(InvalidRequest):
                client.create_key("ci", **wrong)  # type: ignore[arg-type]
        assert client.list_keys() == []


def test_unknown_permissions_are_shown_unchanged() -> None:
    assert KeyInfo("i", "n", ("submit", "fly")).role == "submit,fly"


def test_leaked_key_is_revoked_by_its_text() -> None:
    with memory_broker() as broker:
        client = broker.client
        created = client.create_key("ci")
        assert client.revoke_key(f"{created.key}\n").id == created.id
        unknown_key = api_keys.new(SeededRandom(9))
        with pytest.raises(NotFound, match=r"auth\.admin_key_file") as missing:
            client.revoke_key(unknown_key.text)
        assert unknown_key.id in missing.value.message
        assert unknown_key.text[-20:] not in missing.value.message
        assert not [change for change in client.audit() if unknown_key.text[-20:] in str(change)]
