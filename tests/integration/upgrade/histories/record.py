"""Records what a release leaves unfinished: ``python -m tests.integration.upgrade.histories.record COMMIT [NAME...]``.

Only the release's own broker, workers and clients run. Each archive in ``archives/`` has the data directory and the
ledger of the effects so far. The tests resume every archive that they find, so record all names for a new release.
Never record an archive again, and keep each program able to resume its archives.
"""

import json
import lzma
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.integration.cluster.processes import Process, Sandbox
from tests.integration.upgrade import released
from tests.integration.upgrade.histories.site import ARCHIVES, LEDGER, PROGRAMS, Site

LIST_TASKS = "for task in app.client.list(limit=1000).tasks: print(task.id, task.queue, task.state, task.fence)"


def settle(site: Site) -> None:
    """Wait until no task of the queues ``default`` and ``hooks`` can make progress."""
    listings = [""]

    def is_settled() -> bool:
        listings.append(site.run(LIST_TASKS))
        states = {
            state for _, queue, state, _ in map(str.split, listings[-1].splitlines()) if queue in ("default", "hooks")
        }
        return listings[-1] == listings[-2] and not states & {"scheduled", "pending", "running"}

    site.until("the tasks have settled", is_settled)


def run_until_settled(site: Site, *statements: str, queues: str = "default", **environ: str) -> None:
    """Start a worker, let the tasks settle after each statement, and stop the worker."""
    worker = site.start_worker("--queues", queues, **environ)
    wait_for_session(site, worker)
    for statement in statements:
        site.run(statement, **environ)
        settle(site)
    assert worker.stop() == 0, worker.tail()


def wait_for_session(site: Site, worker: Process) -> None:
    """Wait until the worker has registered, because a hook watches only the tasks that finish afterwards."""
    site.until(f"{worker.name} has a session", lambda: site.run("print(*app.client.workers())").strip())


def suspend_hooks(site: Site) -> None:
    run_until_settled(site, "submit()", queues="default,hooks")


def suspend_agents(site: Site) -> None:
    run_until_settled(site, "[app.tasks['durable'].submit(is_streamed) for is_streamed in (False, True)]")


def suspend_errors(site: Site) -> None:
    run_until_settled(site, "[app.tasks['durable'].options(tags=[error]).submit(error) for error in ERRORS]")


def suspend_identified_orders(site: Site, *, has_exact_calls: bool) -> None:
    names = ["sell", "randomized", *["exact"] * has_exact_calls]
    run_until_settled(site, f"submit_keyed(), [app.tasks[name].submit() for name in {names}]")


def suspend_inexact_arguments(site: Site) -> None:
    run_until_settled(site, "sell.submit()")


def suspend_sagas(site: Site) -> None:
    """Leave a saga that waits for its child, and a cancelled one whose compensations have not started."""
    cancel = "app.client.cancel(app.client.list(tag='cancelled', type='provision').tasks[0].id)"
    run_until_settled(site, "provision.submit('suspended'), provision.submit('cancelled')", cancel)


def interrupt_sagas(site: Site) -> None:
    """Kill the worker during a child task and during a step, and cancel both sagas."""
    worker = site.start_worker("--queues", "default,children")
    ids = site.run("print(onboard.submit('child').id, onboard_in_steps.submit('step').id)").split()
    site.until("both requests have begun", lambda: sum(map(len, site.effects().values())) == 4)
    worker.kill()
    site.run(f"for id in {ids}: app.client.cancel(id)")


def suspend_loops(site: Site) -> None:
    """Leave two dead loops, of which one has been replaced, and two loops in their second period."""
    renew = "for task in app.client.list(state='waiting', type='subscription').tasks: renew.send(task.id, True)"
    submit = "for name in {}: subscription.options(tags=[name]).submit(name)".format
    run_until_settled(site, submit(["dead", "replaced"]), renew, RELEASE="fatal")
    run_until_settled(site, submit(["ana", "replaced"]), renew)


def suspend_workflows(site: Site) -> None:
    run_until_settled(site, "build().submit(), plan.submit(), submit_tolerant()")


DIRECTORIES: dict[str, tuple[str, Callable[[Site], None] | None]] = {
    "plain": ("plain_tasks", None),
    "hooks": ("plain_tasks", suspend_hooks),
    "agents": ("durable_agent", suspend_agents),
    "errors": ("caught_errors", suspend_errors),
    "identities": ("identified_orders", partial(suspend_identified_orders, has_exact_calls=False)),
    "exact_identities": ("identified_orders", partial(suspend_identified_orders, has_exact_calls=True)),
    "inexact": ("inexact_arguments", suspend_inexact_arguments),
    "sagas": ("hosting_sagas", None),
    "waiting_sagas": ("hosting_sagas", suspend_sagas),
    "interrupted_sagas": ("slow_sagas", interrupt_sagas),
    "loops": ("billing_loops", suspend_loops),
    "workflows": ("staged_imports", suspend_workflows),
}
"""The program of each archived data directory, and the function that drives it. That is None if only the releases up
to 0.14.0 could begin such histories."""
SCRIPTS = {
    "clock_readings": ["-m", "clock_readers"],
    "error_readings": ["-m", "error_readers"],
    "class_paths": ["-c", "import class_paths; class_paths.main()"],
    "sets": ["-m", "tests.support.set_values", "1", "1"],
}
"""The programs that need no broker process, and print their step histories as JSON."""


def record_directory(name: str, commit: str, code: Path) -> None:
    program, suspend = DIRECTORIES[name]
    assert suspend is not None, f"current releases cannot record {name}"
    with Sandbox("tq-histories-") as sandbox:
        site = Site(sandbox, program, code)
        site.broker.start_ready()
        suspend(site)
        assert site.broker.stop() == 0, site.broker.tail()
        (sandbox.folder / LEDGER).touch()
        with tarfile.open(ARCHIVES / f"{name}-{commit}.tar.xz", "x:xz") as archive:
            for path in (site.broker.data, sandbox.folder / LEDGER):
                archive.add(path, path.name, filter=_clear_owner)


def record_output(name: str, commit: str, code: Path) -> None:
    released.unpack(code, commit, "tests")  # Later helpers may need a later tq.
    programs = shutil.copytree(PROGRAMS, code / "programs", dirs_exist_ok=True)
    environ = {"PYTHONPATH": f"{code}:{programs}", "PYTHONHASHSEED": "1", "TQ_BROKERS": f"unix:{code}/unused.sock"}
    output = subprocess.check_output([sys.executable, "-P", *SCRIPTS[name]], input=b"{}", env=environ)
    with lzma.open(ARCHIVES / f"{name}-{commit}.json.xz", "xt") as file:
        json.dump(json.loads(output.splitlines()[-1]), file)


def _clear_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main(commit: str, *names: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        code = released.unpack_compiled(Path(directory), commit)
        for name in names or [*(name for name, (_program, suspend) in DIRECTORIES.items() if suspend), *SCRIPTS]:
            (record_directory if name in DIRECTORIES else record_output)(name, commit, code)
            print(f"recorded {name}")


if __name__ == "__main__":
    main(*sys.argv[1:])
