"""The guide's scripts and web applications under real servers."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import httpx2
import psutil
import pytest

from tests.integration.cluster.embedded import held_tasks
from tests.integration.cluster.embedded.queues import GUIDE_FILES, WAIT_S, find_brokers, run_script, until
from tests.integration.cluster.processes import eventually, find_free_ports
from tq import App
from tq.worker.lifecycle.sweeper import is_running

DJANGO_SETTINGS = """
import os
SECRET_KEY, ALLOWED_HOSTS = "x", ["*"]
INSTALLED_APPS, ROOT_URLCONF, WSGI_APPLICATION = ["tq.contrib.django"], "urls", "wsgi.application"
"""
DJANGO_URLS = """
from django.http import HttpResponse
from django.urls import path
from tq.contrib.django import app
import tasks

thumbnail = app.durable_task(name="thumbnail")(tasks.thumbnail.function)
urlpatterns = [path("thumbnails/<name>", lambda request, name: HttpResponse(thumbnail.submit(name).id))]
"""
DJANGO_WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n"
GUNICORN = "gunicorn --workers 2 --timeout 120 --no-control-socket --bind 127.0.0.1:PORT"
SERVERS = {
    "uvicorn-workers": "uvicorn api:api --port PORT --workers 2 --timeout-worker-healthcheck 120",
    "uvicorn-reload": "uvicorn api:api --port PORT --reload",
    "django-gunicorn": f"{GUNICORN} --preload wsgi",
    "django-reload": "django runserver 127.0.0.1:PORT",
    "flask-gunicorn": f"{GUNICORN} web:web",
    "flask-reload": "flask --app web run --debug --no-debugger --port PORT",
}
SERVERS_IN_CI = ("uvicorn-workers", "django-gunicorn")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in SERVERS_IN_CI else pytest.mark.release) for name in SERVERS]
)
def test_task_survives_a_reload_or_a_stop_of_every_process(sandbox, name):
    folder, port = sandbox.folder, str(find_free_ports(1)[0])
    preambles = {"settings.py": DJANGO_SETTINGS, "wsgi.py": DJANGO_WSGI}
    for file, text in {**GUIDE_FILES, "urls.py": DJANGO_URLS}.items():
        (folder / file).write_text(preambles.get(file, "") + text)
    shutil.copy(held_tasks.__file__, folder / "tasks.py")
    argv = [sys.executable, "-m", *SERVERS[name].replace("PORT", port).split()]
    server = sandbox.process("server", argv, environ={"DJANGO_SETTINGS_MODULE": "settings", "DATA_DIR": str(folder)})
    server.start()

    def submit() -> bool:
        with suppress(httpx2.ConnectError):
            return httpx2.post(f"http://127.0.0.1:{port}/thumbnails/a", trust_env=False, timeout=WAIT_S).is_success
        return False

    def holders() -> list[str]:
        return (folder / "a.held").read_text().split() if (folder / "a.held").exists() else []

    eventually("the task is submitted", submit, server, WAIT_S)
    eventually("the task runs", holders, server, WAIT_S)
    if is_reloaded := name.endswith("reload"):
        (folder / "tasks.py").touch()
        eventually("the task runs in a new process", lambda: len(set(holders())) == 2, server, WAIT_S)
        (folder / "a.go").touch()
    else:
        for process in [*psutil.Process(server.pid).children(recursive=True), psutil.Process(server.pid)]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGTERM)
        until(lambda: next((folder / "queue" / "workers").glob(f"*-{holders()[0]}-*")).stat().st_size)
        (folder / "a.go").touch()
        server.wait(WAIT_S)
        until(lambda: not find_brokers(folder / "queue"))
    with (observer := App()).embedded(folder / "queue", concurrency=0):
        (task,) = observer.client.list_all()
        task = observer.client.wait(task.id, WAIT_S)
        server.kill_group()
    assert (task.state, task.crashes, len(holders())) == ("completed", 0, 1 + is_reloaded)
    assert (folder / "a.began").read_text().split() == holders()[:1]
    assert str(server.pid) not in holders()


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="switching the user needs root")
def test_preloading_master_leaves_the_queue_to_the_user_of_its_workers(sandbox):
    with tempfile.TemporaryDirectory() as name:  # Other users cannot enter pytest's directories.
        folder, port = Path(name), str(find_free_ports(1)[0])
        folder.chmod(0o777)
        for file, text in GUIDE_FILES.items():
            (folder / file).write_text(text)
        arguments = f"{GUNICORN} --preload --user nobody web:web".replace("PORT", port).split()
        server = sandbox.process(
            "server", [sys.executable, "-m", *arguments, "--chdir", name], environ={"DATA_DIR": name}
        )
        server.start()
        eventually("the workers start", lambda: len(list(folder.glob("queue/workers/*"))) == 2, server, WAIT_S)
        server.stop()
        until(lambda: not find_brokers(folder / "queue"))
        assert (folder / "queue").owner() == "nobody"
        assert len([line for line in server.tail().splitlines() if name in line and "tmpfs" not in line]) == 1


def test_script_is_quiet_and_leaves_no_process(tmp_path):
    done = run_script(tmp_path, GUIDE_FILES["tasks.py"])
    assert (done.returncode, done.stdout) == (0, "small cat.png\n")
    assert [line for line in done.stderr.splitlines() if "tmpfs" not in line] == []
    assert not find_brokers(tmp_path / "queue")


EXITING_SCRIPT = """
import asyncio, os, threading, time
from concurrent.futures import ThreadPoolExecutor
from jobs import app
from tq import current, resource

@app.task(executor="process")
def child() -> int:
    return os.getppid()

@app.task
async def hangs(began=resource()) -> None:
    await asyncio.to_thread(lambda: (began.wait(), threading.Event().wait()))

@app.task
def drains(began=resource()) -> None:
    began.wait()
    while not current().draining:
        time.sleep(0.01)
    ThreadPoolExecutor().submit(print, "drained").result()

if __name__ == "__main__":
    began = threading.Barrier(3)
    for _ in range(2):
        app.embedded("queue", resources={"began": began}, drain=2).start()
    assert child.submit().result() == os.getpid()
    hangs.submit(), drains.submit(), began.wait()
"""


def test_exit_drains_with_working_pools_and_does_not_wait_for_a_hung_thread(tmp_path):
    (tmp_path / "jobs.py").write_text("import tq\napp = tq.App(edition=2027)")
    done = run_script(tmp_path, EXITING_SCRIPT)
    assert (done.returncode, done.stdout) == (0, "drained\n"), done.stderr
    assert not find_brokers(tmp_path / "queue")


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "subject"),
    [
        (EXITING_SCRIPT.replace('__name__ == "__main__"', "True"), "__main__"),
        (f"from gevent import monkey; monkey.patch_all(){EXITING_SCRIPT}", "gevent"),
    ],
    ids=["unguarded", "gevent"],
)
def test_unsuitable_script_is_rejected(tmp_path, script, subject):
    (tmp_path / "jobs.py").write_text("import tq\napp = tq.App(edition=2027)")
    assert subject in run_script(tmp_path, script).stderr.rpartition("ConfigError: ")[2].splitlines()[0]
    assert not find_brokers(tmp_path / "queue")


CHILD_SCRIPT = """
import os, subprocess, tq
app = tq.App(edition=2027)

@app.task(executor="process")
def convert() -> None:
    subprocess.run(["sh", "-c", "echo $$ > draft; mv draft pid; exec sleep 300"])

if __name__ == "__main__":
    with app.embedded("queue"):
        convert.submit().result()
elif not os.path.exists("fixed"):
    import missing_library
"""


@pytest.mark.release
def test_child_process_reports_its_import_error_and_its_programs_end_with_the_host(sandbox):
    (sandbox.folder / "script.py").write_text(CHILD_SCRIPT)
    host = sandbox.process("host", [sys.executable, "script.py"])
    host.start()
    eventually("the error is logged", lambda: "missing_library" in host.tail(), host, WAIT_S)
    (sandbox.folder / "fixed").touch()
    eventually("the program runs", (sandbox.folder / "pid").exists, host, WAIT_S)
    host.kill()
    until(lambda: not is_running(int((sandbox.folder / "pid").read_text())))


@pytest.mark.release
@pytest.mark.parametrize("arguments", ["tool", "shop/job.py", "-m shop"])
def test_script_that_a_child_process_cannot_import_is_rejected(tmp_path, arguments):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    for name in ("tool", "shop/job.py", "shop/__main__.py"):
        (tmp_path / name).write_text(CHILD_SCRIPT)
    directory, _, arguments = arguments.rpartition("/")
    command, cwd = [sys.executable, *arguments.split()], tmp_path / directory
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert str(tmp_path) in done.stderr.partition("ConfigError: ")[2]


POOL_SCRIPT = """
import multiprocessing, os, tq
app, other = tq.App(edition=2027), tq.App(edition=2027)
double = app.task(name="double")(lambda number: 2 * number)

def submit(address):
    assert app.client.known_addresses == [(address, 0)] != other.client.known_addresses
    return double.submit(2).result()

if __name__ == "__main__":
    before = dict(os.environ)
    with app.embedded("queue"), multiprocessing.get_context("METHOD").Pool(1) as pool:
        print(pool.apply(submit, [app.brokers]))
        assert os.environ == before
"""


@pytest.mark.parametrize("method", ["spawn", pytest.param("forkserver", marks=pytest.mark.release)])
def test_process_pool_inherits_the_queue_of_only_the_embedded_app(tmp_path, method):
    done = run_script(tmp_path, POOL_SCRIPT.replace("METHOD", method))
    assert (done.returncode, done.stdout) == (0, "4\n"), done.stderr
