"""A real PostgreSQL server for tests, which listens on a Unix socket in a temporary directory."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.programs import program

NOBODY = 65_534  # The server cannot run as root.
ENVIRON = {"PATH": os.environ["PATH"], "LC_ALL": "C"}
DEBIAN = Path("/usr/lib/postgresql")
"""Where Debian installs the server's programs, which are not on the path."""


def _run(*argv: str) -> None:
    user = {"user": NOBODY, "group": NOBODY} if os.geteuid() == 0 else {}
    completed = subprocess.run(
        argv, capture_output=True, text=True, check=False, env=ENVIRON, cwd="/", timeout=60, **user
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr


def _programs() -> Path:
    installed = sorted(DEBIAN.glob("*/bin/postgres"))
    return (installed[-1] if installed else Path(program("postgres")).resolve()).parent


def version() -> str:
    return subprocess.run([_programs() / "postgres", "--version"], capture_output=True, text=True).stdout.split()[2]


class Server:
    """A PostgreSQL server.

    Attributes:
        url: The URL of its only database.
        folder: The directory that contains its socket.
    """

    def __init__(self, programs: Path, folder: str, settings: str) -> None:
        self._programs = programs
        self._settings = settings
        self.folder = folder
        self.url = f"postgresql://tq@/postgres?host={folder}"

    def start(self) -> None:
        folder = self.folder
        options = f"-c listen_addresses='' -c unix_socket_directories={folder} {self._settings}"
        _run(f"{self._programs}/pg_ctl", "-D", f"{folder}/data", "-o", options, "-l", f"{folder}/log", "-w", "start")

    @property
    def pid(self) -> int:
        return int(Path(self.folder, "data", "postmaster.pid").read_text().split()[0])

    def stop(self) -> None:
        _run(f"{self._programs}/pg_ctl", "-D", f"{self.folder}/data", "-m", "immediate", "-w", "stop")


@contextmanager
def postgresql(settings: str = "-c fsync=off") -> Iterator[Server]:
    """Run a server. If PostgreSQL is not installed, see ``program``."""
    programs = _programs()
    folder = tempfile.mkdtemp(prefix="tq-pg-")  # Paths under tmp_path are too long for a socket.
    server = Server(programs, folder, settings)
    try:
        if os.geteuid() == 0:
            os.chown(folder, NOBODY, NOBODY)
        _run(f"{programs}/initdb", "-D", f"{folder}/data", "-U", "tq", "-A", "trust", "-E", "UTF8", "--no-sync")
        server.start()
        try:
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(folder)


@contextmanager
def pgbouncer(server: Server) -> Iterator[int]:
    """Run PgBouncer in transaction mode, with one server connection per database, and yield its port number.

    It listens on a Unix socket in ``server.folder``.
    """
    port = 6432
    config = Path(server.folder, "pgbouncer.ini")
    config.write_text(
        f"[databases]\n* = host={server.folder} user=tq\n[pgbouncer]\nlisten_port = {port}\nauth_type = any\n"
        f"unix_socket_dir = {server.folder}\npool_mode = transaction\ndefault_pool_size = 1\n"
        "log_connections = 0\nlog_disconnections = 0\nlog_pooler_errors = 0\nlog_stats = 0\n"
    )
    config.chmod(0o644)
    user = {"user": NOBODY, "group": NOBODY} if os.geteuid() == 0 else {}
    argv = [program("pgbouncer", "/usr/sbin/pgbouncer"), str(config)]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True, env=ENVIRON, cwd="/", **user) as process:
        try:
            assert process.stderr is not None
            assert any("process up" in line for line in process.stderr), "PgBouncer did not start"
            yield port
        finally:
            process.kill()
