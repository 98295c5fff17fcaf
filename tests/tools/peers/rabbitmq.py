"""Starts isolated RabbitMQ nodes with their own ports, cookie, directories and port mapper (epmd)."""

import secrets
import shutil
import subprocess
import time
from pathlib import Path

from tests.tools.peers.zones import Node, Zones
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import Process, ProcessFailed, Sandbox

READY_SECONDS_MAX = 180.0
ERLANG = "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"


def _scripts() -> Path:
    """Return the directory of RabbitMQ's own scripts. Debian's wrapper would switch users and log to /var."""
    path = shutil.which("rabbitmq-server", path="/usr/lib/rabbitmq/bin") or shutil.which("rabbitmq-server")
    if path is None:
        raise ProcessFailed("rabbitmq-server is not installed")
    return Path(path).parent


def version() -> str:
    """Return the version from the directory name, because ``rabbitmqctl version`` leaves epmd running."""
    return (_scripts() / "rabbitmq-server").resolve().parents[1].name.removeprefix("rabbitmq_server-")


def start(sandbox: Sandbox, count: int, zones: Zones | None = None) -> str:
    """Start ``count`` nodes, and return the first one's URL once all have joined. Raises ``ProcessFailed``."""
    scripts = _scripts()
    home = sandbox.folder / "home"
    home.mkdir()
    cookie = home / ".erlang.cookie"
    cookie.touch(0o600)
    cookie.write_text(secrets.token_hex(20))
    cookie.chmod(0o400)
    mapper_port, tool_port, *ports = find_free_ports(2 + 2 * count)
    names = [f"tq{number}@localhost" for number in range(1, count + 1)]
    config = sandbox.folder / "rabbitmq.conf"
    lines = ["cluster_formation.peer_discovery_backend = classic_config", "log.console = true", "log.file = false"]
    lines += [f"cluster_formation.classic_config.nodes.{at} = {name}" for at, name in enumerate(names, 1)]
    config.write_text("\n".join([*lines, ""]))
    environ = {
        "HOME": str(home),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(mapper_port),
        "RABBITMQ_CONF_ENV_FILE": str(home / "none"),
        "RABBITMQ_CONFIG_FILE": str(config),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG,
        "RUNNING_UNDER_SYSTEMD": "true",  # makes the script exec the node
        "RABBITMQ_CTL_ERL_ARGS": ERLANG,
        "RABBITMQ_CTL_DIST_PORT_MIN": str(tool_port),
        "RABBITMQ_CTL_DIST_PORT_MAX": str(tool_port),
    }
    sandbox.process("epmd", ["epmd"], environ=environ).start()
    nodes = []
    for name, port, distribution_port in zip(names, ports[:count], ports[count:], strict=True):
        folder = sandbox.folder / name
        node_environ = {
            "RABBITMQ_NODENAME": name,
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(distribution_port),
            "RABBITMQ_MNESIA_BASE": str(folder),
            "RABBITMQ_LOG_BASE": str(folder),
        }
        process = sandbox.process(name, [str(scripts / "rabbitmq-server")], environ={**environ, **node_environ})
        nodes.append(Node(process, folder, distribution_port))
    if zones is not None:
        zones.place(nodes)
    for node in nodes:
        node.process.start()
    _wait_joined([str(scripts / "rabbitmqctl"), "--node", names[0], "await_online_nodes", str(count)], nodes[0].process)
    return f"amqp://guest:guest@127.0.0.1:{ports[0]}/%2F"


def _wait_joined(argv: list[str], first: Process) -> None:
    deadline = time.monotonic() + READY_SECONDS_MAX
    while subprocess.run(argv, env=first.environ, capture_output=True, check=False).returncode:
        if time.monotonic() > deadline or not first.alive:
            raise ProcessFailed(f"RabbitMQ did not start\n{first.tail()}")
