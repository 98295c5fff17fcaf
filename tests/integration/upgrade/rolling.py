"""A cluster that runs a release, and that ``tq cluster roll`` upgrades to the current code."""

import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.integration.cluster.processes import TQ_COMMAND, Broker, Sandbox
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import SETTINGS, start_cluster, use_version


class Cluster:
    """Three nodes whose brokers restart after they exit, as under systemd.

    Attributes:
        broken: The nodes on which the new version fails to start.
    """

    def __init__(self, sandbox: Sandbox, old: Old) -> None:
        self.folder = sandbox.folder
        self.nodes = sandbox.brokers(3, SETTINGS)
        self.brokers = ",".join(node.address for node in self.nodes)
        start_cluster(self.nodes, old)
        for node in self.nodes:
            self._keep_pid(node)
        self.broken: set[str] = set()

    @property
    def command(self) -> str:
        """The shell command that upgrades one node."""
        return f"kill $(cat {self.folder}/{{id}}.pid)"

    def run_roll(self, *arguments: str, meanwhile: Callable[[], None]) -> tuple[int, str]:
        """Run ``tq cluster roll`` and return its exit status and output.

        Until it exits, call ``meanwhile``, which must pause briefly, and restart stopped brokers with the current code.
        """
        output = self.folder / "roll.txt"
        with output.open("wb") as out:
            process = subprocess.Popen(
                [*TQ_COMMAND, "cluster", "roll", *arguments, "--yes", "--brokers", self.brokers], stderr=out
            )
        try:
            while process.poll() is None:
                meanwhile()
                for node in self.nodes:
                    if not node.alive and node.name not in self.broken:
                        use_version(node, None)
                        node.start()
                        self._keep_pid(node)
        finally:
            process.kill()
            process.wait()
        return process.returncode, output.read_text()

    def _keep_pid(self, node: Broker) -> None:
        Path(self.folder, f"{node.name}.pid").write_text(f"{node.pid}\n")
