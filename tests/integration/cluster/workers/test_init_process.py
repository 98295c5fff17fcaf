"""How long the init program of a container waits for the processes that outlive its worker."""

import subprocess
import sys

from tests.integration.cluster.workers.restart_rig import WAIT_S, as_pid_1
from tq.worker.lifecycle import init_process


def test_orphans_get_a_limited_time_after_the_worker_has_exited() -> None:
    worker = "(while kill -0 $$; do :; done; sleep 0.1; echo swept) & tail -f /dev/null & exit 7"
    command = [*as_pid_1(), sys.executable, "-P", "-S", init_process.__file__, "/bin/sh", "-c", worker]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.returncode, done.stdout) == (7, "swept\n")
