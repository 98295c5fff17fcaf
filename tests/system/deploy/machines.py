"""Containers with systemd and a clone of the repository, which run the commands in docs/operations/."""

import json
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.integration.upgrade.released import PREVIOUS, unpack
from tests.system.deploy.containers import ROOT, Podman, eventually, run

SOURCE = ("pyproject.toml", "README.md", "LICENSE", ".gitattributes", "tq", "deploy")
HOSTS = ("broker1", "broker2", "broker3")
INIT = "tq config init ~/cluster --host broker1 --host broker2 --host broker3"
ADMIN = "export TQ_BROKERS=broker1,broker2,broker3 TQ_CA_FILE=/etc/tq/ca.pem TQ_API_KEY_FILE=/etc/tq/admin.key"
COMMIT = "git -c user.name=test -c user.email=test@localhost commit --quiet --all --allow-empty --message=Test"
PREFIX = "tq-test-"
NETWORK = "tq-test-machines"
RUNS = "systemctl is-system-running"
# The units' sandboxes need these capabilities. With --privileged, systemd could change the real host's kernel settings.
SYSTEMD_OPTIONS = ("--systemd=always", "--cap-add=SYS_ADMIN,SYS_PTRACE")
IMAGE = """
FROM {base}
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends systemd dbus git openssh-server openssh-client
RUN ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys \\
    && echo 'StrictHostKeyChecking accept-new' > /etc/ssh/ssh_config.d/new.conf && systemctl enable ssh
WORKDIR /srv/clone
CMD ["/lib/systemd/systemd"]
"""


def blocks(heading: str, page: str = "deployment") -> list[tuple[str, str]]:
    """Return each shell block in a section of a page, as ``(preceding paragraph, script)``."""
    text = (ROOT / "docs" / "operations" / f"{page}.md").read_text()
    section = re.split(r"^## ", text.partition(f"\n## {heading}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]
    return re.findall(r"((?:[^\n]+\n)*)\n?```sh\n(.*?)```", section, re.DOTALL)


@contextmanager
def machines(*names: str) -> Iterator[Machines]:
    """Start machines on which tq is not installed."""
    with tempfile.TemporaryDirectory(prefix="tq-machines-") as folder, Podman() as podman:
        previous_source, origin = Path(folder, "previous"), Path(folder, "origin")
        previous_source.mkdir()
        unpack(previous_source, PREVIOUS.commit, ".")
        _create_repository(previous_source, origin)
        base = podman.base_with_wheels(ROOT, previous_source)
        image = podman.build("localhost/tq-test-machine", IMAGE.format(base=base))
        podman("network", "create", NETWORK)
        started = Machines(podman, names)
        try:
            for name in names:
                network_options = [f"--network={NETWORK}", f"--hostname={name}", f"--network-alias={name}"]
                podman.start(
                    f"{PREFIX}{name}", *SYSTEMD_OPTIONS, *network_options, f"--volume={origin}:/srv/origin:ro", image
                )
            started.eventually(
                "systemd runs on all", lambda: started.run(RUNS, *names).split() == ["running"] * len(names)
            )
            started.run("git clone --quiet --shared /srv/origin .", *names)
            yield started
        finally:
            podman("rm", "--force", "--time=0", "--ignore", *(f"{PREFIX}{name}" for name in names), timeout=600)
            podman("network", "rm", "--force", "--time=0", NETWORK)


def _create_repository(previous_source: Path, origin: Path) -> None:
    """Commit the previous release and then the working tree, because deploy/install.sh installs only commits."""
    script = f"""
        git init --quiet --bare "$GIT_DIR"
        cd "$1"; export GIT_WORK_TREE=.; git add {" ".join(SOURCE)}; {COMMIT}; git tag previous
        cd "$2"; git add {" ".join(SOURCE)}; {COMMIT}
    """
    run(["sh", "-ec", script, "sh", str(previous_source), str(ROOT)], {**os.environ, "GIT_DIR": str(origin)})


class Machines:
    def __init__(self, podman: Podman, names: Sequence[str]) -> None:
        self.names = list(names)
        self._podman = podman
        self.exports = ""  # Exports from earlier scripts, which persist in a reader's shell.

    def run(self, script: str, *names: str) -> str:
        """Run a script in the repository clone on the named machines, or on the first machine."""
        command = ("bash", "-eo", "pipefail", "-c", self.exports + script)
        self.exports += "".join(f"{line}\n" for line in script.splitlines() if line.startswith("export "))
        return "".join(
            self._podman("exec", f"{PREFIX}{name}", *command, timeout=900) for name in names or self.names[:1]
        )

    def fail(self, command: str) -> str:
        """Run a command that must fail on the first machine, and return its messages."""
        return self.run(f"! ({command}) 2>&1")

    def interrupt(self, command: str, program: str, arguments: str) -> None:
        """Kill a command's local processes when it runs ``program`` with arguments that match a shell pattern."""
        self.run(f"""
            shims=$(mktemp -d)
            echo '#!/bin/sh
                case "$*" in {arguments}) kill -KILL 0;; esac
                exec /usr/bin/{program} "$@"' > $shims/{program}
            chmod -R 755 $shims
            PATH=$shims:$PATH setsid {command} && exit 1 || test $? = 137
        """)

    def follow(self, heading: str, page: str = "deployment") -> str:
        """Run a section's blocks on the first machine, and confirm the commands that would prompt."""
        script = "".join(script for _intro, script in blocks(heading, page))
        assert script, f"{page}.md has no commands below {heading}"
        return self.run(re.sub(r"tq cluster (add|remove|roll)", r"\g<0> --yes", script))

    def wipe(self, *names: str) -> None:
        """Remove the services, configuration and data from machines, as if they had been reinstalled with only tq."""
        self.run(
            "systemctl stop 'tq-*'; rm -rf /etc/tq /var/lib/tq /run/tq-install /etc/systemd/system/*.wants/tq-*", *names
        )

    def read_builds(self) -> set[tuple[str, str]]:
        """Return the versions and revisions that the nodes are running."""
        nodes = json.loads(self.run("tq cluster-status --output=json"))["nodes"]
        return {(node["version"], node["revision"]) for node in nodes}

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
