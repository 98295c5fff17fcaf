"""Machines on which the documented membership commands run."""

import os
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from tests.integration.cluster.processes import EAGER, ROOT, eventually
from tests.system.hosts.cluster import SHORT, ask
from tests.system.hosts.network import Host, Network
from tq import Client
from tq.devserver.processes import TQ_COMMAND

PAGE = (ROOT / "docs" / "operations" / "membership.md").read_text()


def documented_commands(heading: str) -> list[str]:
    """Return the commands below a heading."""
    part = re.split(r"^##+ ", PAGE.partition(f"\n## {heading}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]
    commands = "".join(re.findall(r"```sh\n(.*?)```", part, re.DOTALL)).splitlines()
    assert commands, f"the page has no commands below {heading}"
    return commands


class Machines:
    """Broker hosts, by name. By default, commands run on the first host, in a directory that all hosts share."""

    def __init__(self, network: Network, folder: Path, count: int = 6, settings: Mapping[str, str] = SHORT) -> None:
        """Create the hosts. ``settings`` is the environment of every broker."""
        self._settings = settings
        self.folder = folder / "desk"
        self.folder.mkdir()
        self.hosts: dict[str, Host] = {}
        self._network = network
        for name in (f"broker{number}" for number in range(1, count + 1)):
            disk = folder / name
            disk.mkdir()
            self.hosts[name] = network.host(name, {disk: "/var/lib/tq"})

    def follow(self, heading: str) -> None:
        for line in documented_commands(heading):
            self.type(line)

    def type(self, line: str, on: str = "broker1") -> None:
        """Run a documented command line, emulating install.sh, ssh, scp, chown and systemctl."""
        host = self.hosts[on]
        match shlex.split(line.replace("~/", "")):
            case ["deploy/install.sh", "nodes", *patterns]:
                for pattern in patterns:
                    for directory in sorted(self.folder.glob(pattern)):
                        self.hosts[directory.name].run("cp", "-rT", str(directory), "/etc/tq")
                        self.type("systemctl restart tq-broker", directory.name)
            case ["ssh", name, commands]:
                for command in commands.split(" && "):
                    self.type(command, name)
            case ["scp", "-r", source, target]:
                name, _, destination = target.partition(":")
                self.hosts[name].run("cp", "-r", str(self.folder / source), destination)
            case ["chown", "-R", "tq:", _]:
                pass
            case ["systemctl", *_, "tq-broker"]:
                if host.processes:
                    host.processes[0].stop()
                else:
                    host.process(on, [*EAGER, "broker", "--config", "/etc/tq/broker.toml"], self._settings)
                host.processes[0].start()
                eventually(f"{on} runs", lambda: ask(host, "/health/live")[0] == 200, host.processes[0])
            case ["tq", *arguments]:
                needs_confirmation = arguments[:2] in (["cluster", "add"], ["cluster", "remove"])
                self._run(host, *TQ_COMMAND, *arguments, *(["--yes"] if needs_confirmation else []))
            case command:
                self._run(host, *command)

    def _run(self, host: Host, *command: str) -> None:
        access = {"TQ_BROKERS": ",".join(f"{name}:7379" for name in self.hosts), **self.access}
        into = ("sh", "-ec", 'cd "$0" && exec "$@"', str(self.folder))
        host.run(*into, *command, env={**os.environ, **access})

    @property
    def access(self) -> dict[str, str]:
        cluster = self.folder / "cluster"
        if not cluster.exists():
            return {}
        return {"TQ_CA_FILE": str(cluster / "ca.pem"), "TQ_API_KEY_FILE": str(cluster / "broker1" / "admin.key")}

    def client(self, name: str) -> Client:
        """Return a client that is configured with only one broker's address."""
        key = Path(self.access["TQ_API_KEY_FILE"]).read_text().strip()
        return Client(f"{name}:7379", ca_file=self.access["TQ_CA_FILE"], api_key=key)

    def lose(self, *names: str) -> None:
        for name in names:
            self._network.remove(self.hosts.pop(name))
