"""Runs a Docker Engine in private namespaces, where it has no internet access and affects no other engine."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from tests.support.programs import program
from tests.system.deploy.containers import Engine, eventually
from tests.system.hosts.network import Namespace

# The engine writes to these directories regardless of its options.
MOUNTS = """
mount -t tmpfs tmpfs /run
for name in etc opt; do
    mkdir {folder}/$name {folder}/$name.work
    mount -t overlay overlay -o lowerdir=/$name,upperdir={folder}/$name,workdir={folder}/$name.work /$name
done"""


class Docker(Engine):
    def __init__(self, space: Namespace, folder: Path) -> None:
        environ = {name: value for name, value in os.environ.items() if not name.startswith("DOCKER_")}
        environ |= {"DOCKER_HOST": f"unix://{folder}/docker.sock", "DOCKER_CONFIG": str(folder), "DOCKER_BUILDKIT": "0"}
        super().__init__(program("docker"), space, environ)
        self.log = folder / "dockerd.log"

    def check_health(self, container: str) -> None:
        query = ("inspect", "--format={{.State.Health.Status}}", container)
        eventually(f"{container} is healthy", lambda: self(*query) == "healthy\n", lambda: self("inspect", container))

    def has_pulled(self) -> bool:
        """Return whether a client has requested a pull, even one that failed."""
        log = self.log.read_text()
        assert "/containers/create?" in log, "the engine does not log its requests"
        return "/images/create?" in log


@contextmanager
def start_docker() -> Iterator[Docker]:
    dockerd = program("dockerd")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tq-docker-")))
        space = stack.enter_context(closing(Namespace("docker", MOUNTS.format(folder=folder), ("--net", "--mount"))))
        docker = Docker(space, folder)
        settings = folder / "daemon.json"
        settings.write_text('{"debug": true}')
        options = [f"--config-file={settings}", f"--data-root={folder}/data", f"--host={docker.environ['DOCKER_HOST']}"]
        with docker.log.open("w") as log:
            daemon = subprocess.Popen([*space.into, dockerd, *options], stdout=log, stderr=log)
        stack.callback(daemon.wait, 120)
        stack.callback(daemon.terminate)
        eventually(
            "the engine has started", lambda: daemon.poll() is None and bool(docker("info")), docker.log.read_text
        )
        yield docker
