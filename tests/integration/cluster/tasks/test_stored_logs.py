"""``store_log=True`` with each executor, in ``tq worker`` and in an embedded worker."""

import html
import re
from urllib.request import urlopen

import flask
import pytest

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import eventually, tq
from tests.integration.cluster.tasks import log_tasks as tasks
from tests.integration.cluster.tasks.failover import Cluster
from tests.support.embedded_host import create_worker
from tq import App, Client, NotFound
from tq.contrib.web import WebUI
from tq.devserver.processes import Sandbox
from tq.web import brief_connections

MODULE = tasks.__name__
WAIT_S = 120
HOSTS = ["worker", "asyncio"]


@pytest.fixture(scope="module", params=HOSTS)
def worker(request, shared_sandbox, shared_broker):
    worker = create_worker(shared_sandbox, request.param, shared_broker.address, MODULE, name=request.param)
    worker.start()
    yield worker
    worker.kill()


@pytest.fixture
def app(client, worker):
    with tasks.app.use(client):
        yield tasks.app


def words(handle):
    return [line.split()[-1].rpartition(":")[2] for line in handle.log()]


def submit_all(by_executor, *args, **options):
    """Run the same task concurrently on every executor, with the executor's name as its label."""
    return {name: task.options(**options).submit(name, *args) for name, task in by_executor.items()}


def expect(handles, *suffixes):
    assert {name: words(handle) for name, handle in handles.items()} == {
        name: [f"{name}-{suffix}" for suffix in suffixes] for name in handles
    }


def wait_for_lines(handles, worker):
    eventually("every task has a line", lambda: all(handle.log() for handle in handles.values()), worker, WAIT_S)


def finish(handles):
    for handle in handles.values():
        handle.result(WAIT_S)


def test_lines_appear_while_tasks_run_and_survive_retries(app, worker, shared_broker, tmp_path):
    handles = submit_all(tasks.PLAIN, "retry", str(tmp_path / "gate"))
    wait_for_lines(handles, worker)
    expect(handles, "first")
    (tmp_path / "gate").touch()
    finish(handles)
    expect(handles, "first", "last", "again", "last")
    handle = handles["process"]
    assert tq("logs", handle.id, brokers=shared_broker.address).stdout.splitlines() == handle.log()


def test_encrypted_lines_never_reach_the_broker_and_end_with_the_purge(app, shared_broker, client):
    handles = {f"hidden-{name}": task.submit(f"hidden-{name}") for name, task in tasks.ENCRYPTED.items()}
    control = {"readable": tasks.PLAIN["thread"].submit("readable")}
    finish(handles | control)
    expect(handles | control, "first", "last")
    stored = b"".join(file.read_bytes() for file in shared_broker.data.rglob("*") if file.is_file())
    assert b"readable-first" in stored
    for name, handle in handles.items():
        assert f"{name}-first".encode() not in stored
        client.purge(handle.id)
        with pytest.raises(NotFound):
            handle.log()


def test_both_web_uis_show_lines_as_text_and_the_values_omit_them(app, sandbox, shared_broker, monkeypatch):
    for name in ("SILENCE_S", "UNREACHABLE_S"):  # A busy machine must not look like an outage.
        monkeypatch.setattr(brief_connections, name, WAIT_S)
    label = "<img/src=x>"
    plain, encrypted = tasks.PLAIN["thread"].submit(label), tasks.ENCRYPTED["thread"].submit(label)
    finish({"plain": plain, "encrypted": encrypted})
    web, site = start_web_server(sandbox, shared_broker), flask.Flask(__name__)
    ui = WebUI(App(shared_broker.address), "/tq")
    site.add_url_rule("/tq/<path:path>", "tq", lambda path: ui.flask(flask.request, path, user="ada"))

    def fetch_pages(handle):
        with urlopen(f"http://{web.address}/tasks/{handle.id}", timeout=WAIT_S) as response:
            return response.read().decode(), site.test_client().get(f"/tq/tasks/{handle.id}").text

    for page in fetch_pages(plain):
        assert label not in page
        assert "\n".join(plain.log()) in html.unescape(re.sub("<[^>]*>", "", page))
    for page in fetch_pages(encrypted):
        assert encrypted.id in page
        assert f"{label}-first" not in html.unescape(page)
    assert web.request("GET", f"/tasks/{plain.id}/values").json["values"] == {}


def test_replay_in_a_child_process_repeats_no_line(app):
    handles = {"durable": tasks.replayed.submit("durable")}
    finish(handles)
    expect(handles, "first", "step", "last")


@pytest.mark.release
def test_timeout_keeps_lines_that_were_not_due_yet(app):
    finish(submit_all(tasks.PLAIN))  # The child process has to import the app first.
    handles = submit_all(tasks.PLAIN, "timeout", timeout=1.9)
    finish(handles)
    expect(handles, "first", "again")


@pytest.mark.release
def test_cancelled_tasks_keep_the_lines_of_their_cleanup(app, worker, tmp_path):
    handles = submit_all(tasks.PLAIN, "", str(tmp_path / "gate"))
    wait_for_lines(handles, worker)
    assert {handle.cancel(wait=WAIT_S) for handle in handles.values()} == {"cancelled"}
    expect(handles, "first", "last")


@pytest.mark.release
def test_crashed_child_process_keeps_its_earlier_lines(app, worker, tmp_path):
    handle = tasks.PLAIN["process"].submit("process", "crash", str(tmp_path / "gate"))
    wait_for_lines({"process": handle}, worker)
    (tmp_path / "gate").touch()
    handle.result(WAIT_S)
    assert (words(handle)[0], words(handle)[-2:]) == ("process-first", ["process-again", "process-last"])


@pytest.mark.release
@pytest.mark.parametrize("host", HOSTS)
def test_failover_loses_no_line(sandbox: Sandbox, host, tmp_path):
    cluster = Cluster(sandbox, sandbox.brokers(3))
    for node in cluster.nodes:
        node.start()
    worker = create_worker(sandbox, host, cluster.addresses, MODULE)
    worker.start()
    with Client(cluster.addresses, timeout=WAIT_S) as client, tasks.app.use(client):
        handles = submit_all(tasks.PLAIN, "retry", str(tmp_path / "gate"))
        wait_for_lines(handles, worker)
        cluster.kill_leader()
        (tmp_path / "gate").touch()
        finish(handles)
        expect(handles, "first", "last", "again", "last")
