"""Runs one of ``programs/`` with a single broker, either to record an archive or to resume one."""

import shutil
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Broker, Process, Sandbox, eventually
from tests.support import fork_server
from tests.support.archives import unpack_all
from tests.support.fork_server.preloads import AFTER_IMPORTS
from tq.devserver.processes import Settings
from tq.system import RealClock

ARCHIVES = Path(__file__).with_name("archives")
PROGRAMS = Path(__file__).with_name("programs")
LEDGER = "ledger.txt"
WAIT_S = 60.0
SETTINGS = {"limits": {"disk_free_min_bytes": 0}}
DOWNTIME_S = 600
"""How long after its recording an archive is resumed. The programs' sleeps have then ended."""


class Site:
    """A deployment of ``program``. All of its processes run the release in ``code``, or the current code."""

    def __init__(self, sandbox: Sandbox, program: str, code: Path | None = None, settings: Settings = SETTINGS) -> None:
        self.sandbox, self.program = sandbox, program
        # The copy keeps this checkout's path out of archived tracebacks.
        programs = shutil.copytree(PROGRAMS, sandbox.folder / "programs")
        self.environ = {"PYTHONPATH": ":".join(map(str, filter(None, [code, programs])))}
        self.broker = sandbox.broker(settings, name="n1")
        self.broker.environ |= self.environ

    def start_worker(self, *arguments: str, **environ: str) -> Process:
        worker = self.sandbox.worker(self.broker, self.program, *arguments, environ=self.environ | environ)
        worker.start()
        return worker

    def run(self, statement: str, **environ: str) -> str:
        """Run a statement with the program's names, and return its output."""
        process = fork_server.run(
            [sys.executable, "-c", f"{AFTER_IMPORTS}from {self.program} import *\n{statement}"],
            cwd=self.sandbox.folder,
            env=self.environ | environ | {"TQ_BROKERS": self.broker.address},
            timeout=WAIT_S,
        )
        assert process.returncode == 0, process.stderr
        return process.stdout

    def effects(self) -> dict[str, list[str]]:
        """Return the effects of each subject in order, from before and after the upgrade."""
        ledger, effects = self.sandbox.folder / LEDGER, {}
        for subject, effect in map(str.split, ledger.read_text().splitlines() if ledger.exists() else []):
            effects.setdefault(subject, []).append(effect)
        return effects

    def until(self, description: str, condition: Callable[[], object]) -> None:
        eventually(description, lambda: bool(condition()), self.sandbox.processes[-1], WAIT_S)


def resume_broker(broker: Broker, archive: Path) -> None:
    """Start a broker on an archived data directory, with a wall clock that shows ``DOWNTIME_S`` after the recording.

    On the real clock, the archive's promises would eventually expire, and its finished tasks would be purged.
    """
    with tarfile.open(archive) as file:
        unpack_all(file, broker.data.parent)
        directory, *_others = file.getnames()
        recorded_s = max(member.mtime for member in file)
    (broker.data.parent / directory).rename(broker.data)
    offset_ms = round((recorded_s + DOWNTIME_S) * 1000) - RealClock().wall_ms()
    set_clock = (
        "from tq.system import RealClock; read = RealClock.wall_ms; "
        f"RealClock.wall_ms = lambda clock: read(clock) + {offset_ms}"
    )
    python, option, program, *arguments = broker.argv
    broker.argv = [python, option, f"{AFTER_IMPORTS}{set_clock}; {program}", *arguments]
    broker.start_ready()


def archived(*names: str) -> pytest.MarkDecorator:
    """Run a test once for each recording of these names. The parameter ``archive`` is the recording's path."""
    paths = [path for name in names for path in sorted(ARCHIVES.glob(f"{name}-*"))]
    assert paths, f"there is no recording of {names}"
    return pytest.mark.parametrize("archive", paths, ids=lambda path: path.name.partition(".")[0])
