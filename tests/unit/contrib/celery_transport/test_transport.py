"""Conversion of Celery's URLs and messages."""

import datetime
import logging
import uuid
from typing import Any

import pytest
from celery import Celery
from celery.schedules import crontab

from tq.contrib.celery_clients import get_backend_options, get_broker_access, parse_url, redact_url
from tq.contrib.celery_transport.beat import to_cron_expression
from tq.contrib.celery_transport.delivery_queue import Inbox
from tq.contrib.celery_transport.messages import build_task_spec, decode_message, derive_task_id
from tq.contrib.celery_transport.retry_log import RetryLog
from tq.errors import BrokerUnavailable, ConfigError, NotLeader, Unauthenticated

ID = "5f0e2c34-8a0e-4e6e-9f7b-2f5f2f1e6a10"
TAG = "11111111-2222-4333-8444-555555555555"


def message(priority: int | None = None, body: str = "[]", **headers: object) -> dict[str, object]:
    properties = {"priority": priority, "delivery_tag": TAG, "delivery_info": {}}
    return {"body": body, "headers": headers, "properties": properties}


@pytest.mark.parametrize(
    ("url", "brokers", "key"),
    [
        ("tq://a:1,b:2", "tq://a:1,b:2", None),
        ("tq://a:1/", "tq://a:1", None),
        ("tqs://:se%40cret@a:1,b", "tqs://a:1,b", "se@cret"),
        ("tq://", "", None),
        ("tqs://:secret@a:1;tqs://:secret@b:2/", "tqs://a:1,b:2", "secret"),
    ],
)
def test_url_is_parsed(url: str, brokers: str, key: str | None) -> None:
    assert parse_url(url) == (brokers, key)


def test_foreign_url_error_hides_the_password() -> None:
    with pytest.raises(ConfigError, match=r"redis://:\*\*@a:1.* tq://") as refused:
        parse_url("redis://:secret@a:1")
    assert "secret" not in str(refused.value)
    assert redact_url("tq://a:1") == "tq://a:1"
    assert redact_url("tq://:secret@a:1;tq://b:2") == "tq://:**@a:1;tq://b:2"


def test_url_with_database_number_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"/1 .*task_default_queue"):
        parse_url("tq://:secret@a:1/1")


def test_all_urls_survive_kombu_failover() -> None:
    with Celery(broker=["tq://a:1", "tq://b:2"], set_as_current=False).connection_for_write() as connection:
        connection.maybe_switch_next()
        assert connection.as_uri() == "tq://a:1;tq://b:2"
        connection.alt.clear()
        assert connection.as_uri() == "tq://a:1;tq://b:2"


def test_task_keeps_celery_name_and_id() -> None:
    eta = "2030-01-02T03:04:05+00:00"
    task = build_task_spec("mail", message(7, task="shop.add", id=ID, eta=eta))
    assert (task.type, str(task.id), task.queue, task.priority) == ("shop.add", ID, "mail", 220)
    assert task.not_before == datetime.datetime(2030, 1, 2, 3, 4, 5, tzinfo=datetime.UTC)
    assert decode_message(bytes(task.payload)) == message(7, task="shop.add", id=ID, eta=eta)


def test_already_expired_message_is_accepted() -> None:
    late = message()
    late["properties"]["expiration"] = "0"  # type: ignore[index]
    assert build_task_spec("mail", late).expires_in == 0.001


def test_retry_ids_differ_in_their_last_digits() -> None:
    runs = [build_task_spec("q", message(task="t", id=ID, retries=retries)).id for retries in range(300)]
    assert len(set(runs)) == 300
    assert {str(run)[:-4] for run in runs} == {ID[:-4]}
    assert runs[0] == derive_task_id(ID)


def test_taken_or_invalid_id_becomes_a_tag() -> None:
    assert build_task_spec("q", message(task="t", id="nightly")).tags == ("nightly",)
    other = build_task_spec("q", message(task="t", id=ID), is_id_taken=True)
    assert (other.id, other.tags) == (uuid.uuid5(uuid.UUID(TAG), "q"), (ID,))


@pytest.mark.parametrize(("value", "rabbitmq", "redis"), [(None, 150, 150), (0, 150, 150), (9, 240, 60), (99, 240, 60)])
def test_priorities_are_translated(value: int | None, rabbitmq: int, redis: int) -> None:
    assert build_task_spec("q", message(value)).priority == rabbitmq
    assert build_task_spec("q", message(value), "redis").priority == redis


def test_descriptor_is_readable_while_items_are_queued() -> None:
    inbox: Inbox[int] = Inbox()
    inbox.put(1)
    assert inbox.descriptor >= 0
    inbox.put(2)
    assert [inbox.take(0), inbox.take(0)] == [1, 2]
    with pytest.raises(TimeoutError):
        inbox.take(0)
    inbox.close()


@pytest.mark.parametrize(
    ("value", "expression"),
    [
        ({"minute": "*/15", "hour": "8-18/2", "day_of_week": "mon-fri"}, "*/15 8-18/2 * * mon-fri"),
        ({"minute": 0, "day_of_week": "sunday"}, "0 * * * 0"),
        ({"minute": {30, 0}, "hour": "22-2"}, "0,30 0,1,2,22,23 * * *"),
        ({"minute": 0, "hour": 0, "day_of_month": 1, "month_of_year": "nov-feb"}, "0 0 1 1,2,11,12 *"),
        ({"day_of_month": 1, "day_of_week": 1}, None),
    ],
)
def test_schedule_is_converted_to_an_expression(value: dict[str, Any], expression: str | None) -> None:
    assert to_cron_expression(crontab(**value)) == expression


def test_only_a_backend_on_the_same_cluster_inherits_the_brokers_access(monkeypatch: pytest.MonkeyPatch) -> None:
    conf = Celery(broker="tqs://a:1,b:1", set_as_current=False).conf
    conf.update(broker_use_ssl={"ca_certs": "ca.pem"}, broker_transport_options={"api_key": "key", "timeout": 1})
    access = {"api_key": "key", "ca_file": "ca.pem"}
    assert get_broker_access(conf) == ("tqs://a:1,b:1", access)
    assert get_backend_options(conf, "tqs://b:1") == access
    assert get_backend_options(conf, "tqs://other:1") == get_backend_options(conf, "tq://a:1") == {}
    conf.result_backend_transport_options = {"api_key": "own"}
    monkeypatch.setenv("TQ_CA_FILE", "other.pem")
    assert get_backend_options(conf, "tqs://a:1") == {"api_key": "own"}


def test_outage_does_not_hide_a_rejected_key(caplog: pytest.LogCaptureFixture) -> None:
    retry_log = RetryLog(logging.getLogger(__name__), "claiming")
    for error in [BrokerUnavailable("outage"), NotLeader("election"), Unauthenticated("revoked")] * 2:
        retry_log.record_failure(error)
    assert [message.split()[-1] for message in caplog.messages] == ["outage", "revoked"]
