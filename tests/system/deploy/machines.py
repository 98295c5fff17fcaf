"""Containers with systemd and a clone of the repository, which run the commands in docs/operations/deployment.md."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from tests.system.deploy.containers import ROOT, Podman, eventually

PAGE = (ROOT / "docs" / "operations" / "deployment.md").read_text()
PREFIX = "tq-test-"
NETWORK = "tq-test-machines"
RUNS = "systemctl is-system-running"
# The units' sandboxes need these capabilities. With --privileged, systemd could change the real host's kernel settings.
SYSTEMD_OPTIONS = ("--systemd=always", "--cap-add=SYS_ADMIN,SYS_PTRACE")
IMAGE = """
FROM {base}
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends systemd dbus openssh-server openssh-client
RUN ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys \\
    && echo 'StrictHostKeyChecking accept-new' > /etc/ssh/ssh_config.d/new.conf && systemctl enable ssh
WORKDIR /srv/clone
COPY pyproject.toml README.md LICENSE ./
COPY tq tq
COPY deploy deploy
RUN {install}
CMD ["/lib/systemd/systemd"]
"""


def blocks(heading: str) -> list[tuple[str, str]]:
    """Return each shell block in a section of the page, as ``(preceding paragraph, script)``."""
    section = re.split(r"^## ", PAGE.partition(f"\n## {heading}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]
    return re.findall(r"((?:[^\n]+\n)*)\n?```sh\n(.*?)```", section, re.DOTALL)


@contextmanager
def machines(*names: str) -> Iterator[Machines]:
    """Start machines on which tq is installed as the "Single node" section describes."""
    install = json.dumps(["sh", "-exc", blocks("Single node")[0][1]])
    with Podman() as podman:
        image = podman.build("localhost/tq-test-machine", IMAGE.format(base=podman.base(), install=install))
        podman("network", "create", NETWORK)
        started = Machines(podman, names)
        try:
            for name in names:
                network_options = [f"--network={NETWORK}", f"--hostname={name}", f"--network-alias={name}"]
                podman.start(f"{PREFIX}{name}", *SYSTEMD_OPTIONS, *network_options, image)
            started.eventually(
                "systemd runs on all", lambda: started.run(RUNS, *names).split() == ["running"] * len(names)
            )
            yield started
        finally:
            podman("network", "rm", "--force", "--time=0", NETWORK)


class Machines:
    def __init__(self, podman: Podman, names: Sequence[str]) -> None:
        self.names = list(names)
        self._podman = podman
        self._exports = ""  # Exports from earlier blocks, which persist in a reader's shell.

    def run(self, script: str, *names: str) -> str:
        """Run a script in the repository clone on the named machines, or on the first machine."""
        return "".join(
            self._podman("exec", f"{PREFIX}{name}", "sh", "-ec", self._exports + script, timeout=120)
            for name in names or self.names[:1]
        )

    def follow(self, heading: str, *, first: int = 0) -> None:
        """Run a section's blocks on the machines that their introductions name: "On each machine" or "On `broker1`"."""
        for intro, script in blocks(heading)[first:]:
            host_match = re.match(r"On `(\w+)`", intro)
            self._exports += "".join(re.findall(r"^export .*\n", script, re.MULTILINE))
            self.run(script, *(self.names if intro.startswith("On each") else [host_match[1]] if host_match else ()))

    def lose(self, name: str) -> None:
        self.names.remove(name)
        self._podman("kill", "--signal=KILL", f"{PREFIX}{name}")

    def status(self) -> str:
        """Return the output of ``tq cluster-status``, even if the cluster is unhealthy."""
        return self.run("tq cluster-status 2>&1 || true")

    def show(self, name: str, unit: str = "tq-broker") -> str:
        """Return a property of a systemd unit on the first machine."""
        return self.run(f"systemctl show --value --property={name} {unit}").strip()

    def eventually(self, description: str, condition: Callable[[], bool]) -> None:
        eventually(description, condition, lambda: self.run("journalctl --no-pager --lines=60", *self.names))
