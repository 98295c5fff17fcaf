"""Starts a Restate server and registers a worker, on free ports and with telemetry disabled."""

import http.client
import json
import subprocess
import sys
import time
from pathlib import Path

from tq.devserver.ports import find_free_ports
from tq.devserver.processes import ProcessFailed, Sandbox, pause_while_alive

PROGRAM = Path(sys.prefix) / "npm/node_modules/@restatedev/restate-server-linux-x64/bin/restate-server"
READY_SECONDS_MAX = 60.0


def version() -> str:
    return subprocess.run([PROGRAM, "--version"], capture_output=True, text=True, check=True).stdout.split()[1]


def start(sandbox: Sandbox, environ: dict[str, str], processes: int) -> str:
    """Start both and return the ingress address. ``environ`` is for the worker. Raises ``ProcessFailed``."""
    node, ingress, admin, worker = find_free_ports(4)
    server = sandbox.process(
        "restate",
        [str(PROGRAM), "--no-logo"],
        environ={
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_BASE_DIR": str(sandbox.folder / "restate-data"),
            "RESTATE_NODE_NAME": "peers",
            "RESTATE_DEFAULT_NUM_PARTITIONS": "2",  # one per core, because partitions do not share writes
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_BIND_IP": "127.0.0.1",
            "RESTATE_ADVERTISED_HOST": "127.0.0.1",
            "RESTATE_BIND_PORT": str(node),
            "RESTATE_INGRESS__BIND_PORT": str(ingress),
            "RESTATE_ADMIN__BIND_PORT": str(admin),
        },
    )
    server.start()
    argv = [
        sys.executable,
        "-m",
        "hypercorn",
        f"--workers={processes}",
        "--bind",
        f"127.0.0.1:{worker}",
        "tests.tools.peers.steps.on_restate:app",
    ]
    sandbox.process("restate-worker", argv, environ=environ).start()
    body = json.dumps({"uri": f"http://127.0.0.1:{worker}"})
    deadline = time.monotonic() + READY_SECONDS_MAX
    while not _registered(admin, body):
        if time.monotonic() > deadline or not server.alive:
            raise ProcessFailed(f"Restate did not start\n{server.tail()}\n{sandbox.processes[-1].tail()}")
        pause_while_alive(server)
    return f"127.0.0.1:{ingress}"


def _registered(admin: int, body: str) -> bool:
    """Try to register the worker's functions, and return whether that succeeded."""
    connection = http.client.HTTPConnection("127.0.0.1", admin, timeout=READY_SECONDS_MAX)
    try:
        connection.request("POST", "/deployments", body, {"content-type": "application/json"})
        return connection.getresponse().status in (200, 201)
    except OSError:
        return False
    finally:
        connection.close()
