"""Applies each event to each host in ``table.py``, and to the guide's scripts."""

import os
import re
import signal
import subprocess
from contextlib import suppress

import psutil
import pytest

from tests.integration.cluster.embedded.hosts import recipes
from tests.integration.cluster.embedded.hosts.sites import Site
from tests.integration.cluster.embedded.hosts.table import COMMANDS, GUNICORN, HOSTS, Edit, Host, Start, Workers
from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.integration.cluster.processes import Sandbox

IN_CI = ("django-asgi-uvicorn-workers", "flask-gunicorn-preload")
TASKS_AFTER_EDIT = 8
"""Enough for a forgotten worker to get some."""
ABOUT_CRASH = re.compile(r"crashes=|-\d+-[0-9a-f]{8}\b")
"""Matches a crash count or a worker's ID. Whether a killed worker is reported depends on when its successor looks."""


def start_site(sandbox: Sandbox, host: Host) -> Site:
    site = host.site(sandbox, host.files, host.command)
    start(site, host)
    if any("health_problem" in text for text in host.files.values()):
        site.wait_for("the health route reports no problem", site.is_healthy)
    return site


def start(site: Site, host: Host) -> set[int]:
    """Start the host, and return its workers' process IDs. Send no request unless its row needs one."""
    site.start()
    if host.start is Start.VISIT:
        assert site.list_workers() == []
        site.visit()
    return wait_for_workers(site, host)


def wait_for_workers(site: Site, host: Host) -> set[int]:
    """Wait until exactly the row's processes have one worker each, and return their IDs."""
    pids: list[int] = []

    def are_expected() -> bool:
        pids[:] = site.list_workers()
        with suppress(psutil.NoSuchProcess, ValueError):  # A worker of an earlier run is still listed.
            lineages = [[pid, *(parent.pid for parent in psutil.Process(pid).parents())] for pid in pids]
            distances = tuple(lineage.index(site.host.pid) for lineage in lineages)
            return distances == host.workers.value and len(set(pids)) == len(pids)
        return False

    site.wait_for(f"the workers are {host.workers.name}", are_expected)
    return set(pids)


def hold_task(site: Site) -> None:
    for name in ("began", "finished"):
        (site.folder / name).unlink(missing_ok=True)
    (site.folder / "hold").touch()
    site.visit()
    site.submit()
    site.wait_for("the task runs", lambda: site.read_pids("began"))


def send(site: Site, event: str) -> None:
    match event:
        case "sigterm":  # As from `docker stop`.
            site.host.terminate()
        case "sigterm-all":  # As from systemd by default. The broker gets the signal too.
            for process in [main := psutil.Process(site.host.pid), *main.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    process.terminate()
        case "sigkill":  # The broker is not in this group, and must exit automatically.
            site.host.kill_group()
        case "ctrl-c":
            os.killpg(site.host.pid, signal.SIGINT)


def stop(site: Site, event: str = "sigterm") -> None:
    send(site, event)
    site.wait_until_nothing_is_left()


def interrupt_task(site: Site, host: Host, event: str) -> bool:
    """Stop the host while it is running a task, and return whether the task has drained, as its row may require."""
    hold_task(site)
    stop(site, event)
    (site.folder / "hold").unlink()
    has_drained = site.read_pids("finished") == site.read_pids("began")
    assert has_drained or event not in host.sigterm.value, f"the task did not drain at {event}"
    return has_drained


@pytest.mark.release
@pytest.mark.parametrize("name", HOSTS)
def test_tasks_and_schedules_continue_after_sigterm_and_sigkill(sandbox, name):
    site = start_site(sandbox, host := HOSTS[name])
    for count, event in enumerate(("sigterm", "sigkill"), 1):
        has_drained = interrupt_task(site, host, event)
        (site.folder / "ticks").unlink(missing_ok=True)
        pids = start(site, host)
        site.wait_for("a schedule runs", lambda: site.read_pids("ticks"))
        assert site.wait_for_results() == ["old"] * count
        assert event not in host.sigterm.value or site.count_crashes() == 0
        repeated_by = site.read_pids("began")[1:]
        assert len(repeated_by) == (0 if has_drained else 1)
        assert {*repeated_by, *site.read_pids("ticks")} <= pids
    stop(site)
    log = site.host.log.read_text()
    warnings = {line for line in re.findall("^tq: .*", log, re.MULTILINE) if str(site.queue) not in line}
    assert len([line for line in warnings if not ABOUT_CRASH.search(line)]) == host.warnings
    assert not re.search('File ".*/tq/(app|client|net|worker)/', log), "the log has a traceback from tq"


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in IN_CI else pytest.mark.release)
        for name, host in HOSTS.items()
        if host.workers is Workers.CHILDREN
    ],
)
def test_task_survives_a_sigterm_to_every_process(sandbox, name):
    site = start_site(sandbox, host := HOSTS[name])
    if interrupt_task(site, host, "sigterm-all"):
        assert site.read_results() == ["old"]
    else:
        start(site, host)
        assert site.wait_for_results() == ["old"]
        stop(site)


@pytest.mark.release
@pytest.mark.parametrize("name", [name for name, host in HOSTS.items() if host.edit is not Edit.RESTART])
def test_edit_drains_the_running_task_and_replaces_the_code(sandbox, name):
    site = start_site(sandbox, host := HOSTS[name])
    old_pids = wait_for_workers(site, host)
    hold_task(site)
    site.edit()
    if host.edit in (Edit.SIGHUP, Edit.PRELOADED):
        os.kill(site.host.pid, signal.SIGHUP)
    if host.edit is not Edit.RERUN:
        site.wait_for("the old processes exit", lambda: not any(map(psutil.pid_exists, old_pids)))
    site.visit()
    wait_for_workers(site, host)
    (site.folder / "hold").unlink()
    for _ in range(TASKS_AFTER_EDIT):
        site.submit()
    assert site.wait_for_results() == ["old" if host.edit is Edit.PRELOADED else "edited"] * TASKS_AFTER_EDIT + ["old"]
    assert len(site.read_pids("began")) == TASKS_AFTER_EDIT + 1
    assert site.count_crashes() == 0
    stop(site)


@pytest.mark.release
@pytest.mark.parametrize("name", [name for name, host in HOSTS.items() if host.edit is Edit.SAVE])
def test_reload_resumes_a_durable_task_without_repeating_its_stored_step(sandbox, name):
    host = HOSTS[name]._replace(files=recipes.with_durable_task(HOSTS[name].files))
    site = start_site(sandbox, host)
    hold_task(site)
    site.edit()
    site.wait_for("the old process exits", lambda: not psutil.pid_exists(site.read_pids("began")[0]))
    site.visit()
    assert site.wait_for_results() == ["edited"]
    old_pid, _new_pid = site.read_pids("began")
    assert site.read_pids("charged") == [old_pid]
    assert site.count_crashes() == 0
    stop(site)


@pytest.mark.release
@pytest.mark.parametrize("name", COMMANDS)
def test_management_command_submits_tasks_for_the_stopped_site(sandbox, name):
    command = COMMANDS[name]
    host = HOSTS[command.host]
    site = host.site(sandbox, host.files, host.command)
    shell = site.create_process("command", command.command)
    code = "import tasks; tasks.thumbnail.submit('cat.png'); print('workers:', len(tasks.app.client.workers()))\n"
    done = subprocess.run(
        shell.argv, input=code, cwd=site.folder, env=shell.environ, capture_output=True, text=True, timeout=WAIT_S
    )
    assert f"workers: {int(command.runs_tasks)}" in done.stdout, done.stderr
    assert command.runs_tasks or site.read_pids("began") == []
    until(lambda: not find_brokers(site.queue))
    start(site, host)
    assert site.wait_for_results() == ["old"]
    stop(site)


@pytest.mark.release
@pytest.mark.parametrize(("event", "first_result"), [("sigterm", "old"), ("ctrl-c", "old"), ("sigkill", "edited")])
def test_script_drains_its_task_or_resumes_it_with_the_new_code(sandbox, event, first_result):
    site = Site(sandbox, recipes.SCRIPT, "python tasks.py")
    (site.folder / "hold").touch()
    site.host.start()
    site.wait_for("the task runs", lambda: site.read_pids("began") == [site.host.pid])
    stop(site, event)
    (site.folder / "hold").unlink()
    site.edit()
    site.host.start()
    site.wait_until_nothing_is_left()
    assert (site.host.exit_code, site.read_results()) == (0, ["edited", first_result])


# It stands in for the program that the batch runs. From the third input on, it stops in the middle of its output.
SORT = """#!/bin/sh
echo partial >"$2"
while [ -e hold ] && [ "$3" -ge 2 ]; do echo $$ >>began; sleep 0.1; done
echo "sorted $3" >"$2"
echo "$3" >>finished
"""


@pytest.mark.release
@pytest.mark.parametrize("event", ["sigterm", "ctrl-c", "sigkill"])
def test_batch_resumes_without_repeating_finished_work(sandbox, event):
    names = [str(number) for number in range(8)]
    site = Site(sandbox, recipes.BATCH | {"sort": SORT, "hold": ""}, f"python batch.py {' '.join(names)}")
    (site.folder / "sort").chmod(0o755)
    site.host.environ["PATH"] = f"{site.folder}{os.pathsep}{os.environ['PATH']}"
    site.host.start()
    site.wait_for("every slot is busy", lambda: len(set(site.read_pids("began"))) == 4)
    send(site, event)
    site.host.wait(WAIT_S)
    (site.folder / "hold").unlink()
    site.wait_until_nothing_is_left()
    site.host.start()
    site.wait_until_nothing_is_left()
    assert site.host.exit_code == 0
    assert [(site.folder / f"{name}.sorted").read_text() for name in names] == [f"sorted {name}\n" for name in names]
    finished = (site.folder / "finished").read_text().split()
    assert (finished.count("0"), finished.count("1")) == (1, 1)


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="switching the user needs root")
def test_preloading_master_leaves_the_queue_to_the_user_of_its_workers(sandbox):
    site = Site(sandbox, recipes.FLASK, f"{GUNICORN} --preload --user nobody serve:web")
    site.folder.chmod(0o777)
    site.start()
    site.wait_for("the workers start", lambda: len(list(site.queue.glob("workers/*"))) == 2)
    stop(site)
    assert site.queue.owner() == "nobody"
    assert len([line for line in site.host.tail().splitlines() if str(site.queue) in line and "tmpfs" not in line]) == 1


@pytest.mark.release
@pytest.mark.parametrize("name", ["fastapi-uvicorn", "flask-gunicorn-preload", "django-gunicorn"])
def test_task_that_outlasts_the_drain_after_sigterm_counts_no_crash(sandbox, name):
    host = HOSTS[name]._replace(files=recipes.with_durable_task(HOSTS[name].files))
    site = start_site(sandbox, host)
    hold_task(site)
    stop(site)
    site.edit()
    start(site, host)
    assert (site.wait_for_results(), site.count_crashes()) == (["edited"], 0)
    stop(site)
