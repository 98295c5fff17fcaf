"""Tests for ``tq limits``, and for the client methods that it calls, against a broker in memory."""

import json

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import App
from tq.diagnosis import on_request
from tq.testing import memory_broker

METHODS = ("limits", "set_limit", "unset_limit", "pause_limit", "resume_limit")


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def tq(broker, *args):
    return run(FakeClient(**{name: getattr(broker.client, name) for name in METHODS}), "limits", *args)


def shown(broker, *args):
    return json.loads(tq(broker, *args, "-o", "json").stdout)


def test_limit_is_set_paused_resumed_and_deleted(broker):
    assert shown(broker, "set", "api", "--rate", "60/min")["value"] == "60/m"
    assert shown(broker, "set", "api", "--key", "acme", "--rate", "5/s")["keys"][0]["value"] == "5/s"
    assert shown(broker, "pause", "api", "--for", "10m")["is_open"] is False
    assert broker.client.limits()[0].resumes_at == pytest.approx(broker.now.timestamp() + 600, abs=1)
    assert shown(broker, "resume", "api")["is_open"] is True
    assert [line.split("\t")[0] for line in tq(broker, "show", "api").stdout.splitlines()] == [
        "name",
        "api",
        "",
        "key",
        "acme",
    ]
    assert (shown(broker, "unset", "api"), shown(broker)) == (None, [])


@pytest.mark.parametrize(
    "args", [("set", "api"), ("set", "api", "--concurrency", "2"), ("show", "typo"), ("pause", "api", "--for", "2d")]
)
def test_invalid_change_fails_and_changes_nothing(broker, args):
    before = broker.client.set_limit("api", rate="5/s")
    assert tq(broker, *args).exit_code != 0
    assert broker.client.limits() == [before]


def test_undeclared_name_is_listed_with_its_waiting_tasks(broker):
    broker.client.submit("echo", limits=[("typo", "acme", 1)])
    (limit,) = broker.client.limits("typo")
    assert (limit.kind, limit.waiting, [key.key for key in limit.keys]) == (None, 1, ["acme"])


def test_setting_a_name_that_nothing_uses_warns(broker):
    app = App()
    app.task(name="call", limits=[app.limit("api", rate="5/s")])(lambda: None)
    broker.run(app)
    broker.run_until_idle()
    broker.client.submit("echo", limits=[("undeclared", None, 1)])
    assert [tq(broker, "set", name, "--rate", "9/s").stderr for name in ("api", "undeclared")] == ["", ""]
    assert "tq limits unset typo" in tq(broker, "set", "typo", "--rate", "9/s").stderr


def test_quota_reports_its_remaining_units(broker):
    app = App()
    daily = app.limit("daily", quota="10/d")
    app.limit("api", rate="5/s")
    call = app.task(name="call", limits=[daily.per("acme").cost(7)])(lambda: None)
    broker.run(app)

    def remaining(key):
        broker.run_until_idle()
        return shown(broker, "show", "daily", "--key", key)["keys"][0]["remaining"]

    call.submit()
    assert (remaining("acme"), remaining("globex"), shown(broker, "show", "api")["remaining"]) == (3, 10, None)
    call.submit()
    assert remaining("acme") == 0  # The key is in debt.
    broker.client.set_limit("daily", key="acme", quota="20/d")
    assert remaining("acme") == 6
    broker.advance(24 * 3600)
    assert remaining("acme") == 20


def test_doctor_names_a_limit_that_has_a_backlog_but_no_worker(broker):
    app = App()
    call = app.task(name="call", limits=[app.limit("daily", quota="1/d")])(lambda: None)
    worker = broker.run(app)
    call.submit_many([(), ()])
    broker.advance(1)
    assert list(on_request._check_limits(broker.client)) == []
    worker.stop()
    (finding,) = on_request._check_limits(broker.client)
    assert "tq limits unset daily" in finding.problem.action
