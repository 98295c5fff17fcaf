"""What the owner of an embedded application sees when a call hangs or tasks do not start."""

import threading

import flask
import pytest
from typer.testing import CliRunner

from tests.integration.cluster.embedded.queues import WAIT_S, until
from tests.unit.diagnosis.sample_status import CLUSTER_TERMS
from tq import App, InvalidRequest
from tq.cli.main import new_app
from tq.contrib.web import WebUI
from tq.web import brief_connections


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("advice") / "queue"
    with App().embedded(path, concurrency=0):
        yield path


@pytest.mark.parametrize("value", [-1, 1.5, True, "2", None])
def test_invalid_spare_threads_are_rejected(value):
    with pytest.raises(InvalidRequest, match="spare_threads"):
        App().embedded("queue", spare_threads=value)


@pytest.mark.parametrize("spare_threads", [0, 1])
def test_hung_call_stops_other_tasks_only_without_a_spare_thread(directory, caplog, spare_threads):
    app, began, response = App(), threading.Event(), threading.Event()
    hangs = app.task(name="hangs")(lambda: began.set() or response.wait())
    other = app.task(name="other")(lambda: "done")
    with app.embedded(directory, concurrency=1, spare_threads=spare_threads) as queue:
        try:
            handle = hangs.submit()
            assert began.wait(WAIT_S)
            handle.cancel(grace=0.01)
            until(lambda: "spare_threads=N" in caplog.text)
            assert (queue.health_problem() is None) == bool(spare_threads)
            if spare_threads:
                assert other.submit().result(timeout=WAIT_S) == "done"
        finally:
            response.set()
        until(lambda: queue.health_problem() is None)
    assert all(remedy in caplog.text for remedy in ("timeout", "process"))
    assert not CLUSTER_TERMS.search(caplog.text)


@pytest.mark.parametrize("concurrency", [0, 1])
def test_pages_and_commands_use_no_cluster_terms(directory, monkeypatch, concurrency):
    monkeypatch.setattr(brief_connections, "SILENCE_S", WAIT_S)
    monkeypatch.setattr(brief_connections, "UNREACHABLE_S", WAIT_S)
    app, response = App(), threading.Event()
    waits = app.task(name="waits")(lambda: response.wait())
    with app.embedded(directory, concurrency=concurrency):
        try:
            ids = [*(waits.submit().id for _ in range(3)), app.client.submit("stranded", b"").id]
            ui, web = WebUI(app, "/tq"), flask.Flask(__name__)
            for path in ("/", "/cluster", "/workers", "/queues/default", *(f"/tasks/{id}" for id in ids)):
                with web.test_request_context(f"/tq{path}"):
                    body, status, _headers = ui.flask(flask.request, path[1:], user="ada")
                assert (status, CLUSTER_TERMS.search(body.decode())) == (200, None), path
            for arguments in (["doctor"], ["workers"], *(["explain", id] for id in ids)):
                result = CliRunner().invoke(new_app(), [*arguments, "--brokers", app.brokers])
                assert result.exit_code == (arguments == ["doctor"]), result.output
                assert not CLUSTER_TERMS.search(result.output), result.output
        finally:
            response.set()
