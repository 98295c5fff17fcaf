"""A real MariaDB server with its default limits, which listens on a Unix socket in a temporary directory."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.programs import program


@contextmanager
def mariadb() -> Iterator[str]:
    """Run a server whose user ``root`` has no password, and yield the path of its socket. See also ``program``."""
    server, install = program("mariadbd", "/usr/sbin/mariadbd"), program("mariadb-install-db")
    with tempfile.TemporaryDirectory(prefix="tq-maria-") as folder:  # Paths under tmp_path are too long for a socket.
        options = ["--no-defaults", f"--datadir={folder}/data", "--innodb-log-file-size=32M"]
        options += ["--user=root"] if os.geteuid() == 0 else []
        setup = [install, *options, "--auth-root-authentication-method=normal", "--skip-test-db"]
        completed = subprocess.run(setup, capture_output=True, text=True, check=False, timeout=300)
        assert completed.returncode == 0, completed.stdout + completed.stderr
        options += ["--skip-networking", f"--socket={folder}/socket", "--character-set-server=utf8mb4"]
        options += ["--innodb-flush-log-at-trx-commit=0", "--log-warnings=1"]
        with subprocess.Popen([server, *options], stderr=subprocess.PIPE, text=True) as process:
            try:
                assert process.stderr is not None
                assert any("ready for connections" in line for line in process.stderr), "MariaDB did not start"
                yield f"{folder}/socket"
            finally:
                process.kill()
