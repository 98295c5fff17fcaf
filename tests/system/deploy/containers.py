"""Builds the images in deploy/ and runs them with podman in a separate network namespace.

``TQ_BASE`` can name a base image in a registry. Otherwise, debootstrap builds one from Debian packages and
conda-forge's Python, and podman caches it. Only one run can be in progress on a machine, because podman shares one DNS
server among all its networks.
"""

import json
import os
import shlex
import shutil
import subprocess
import tempfile
import time
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.system.hosts.network import Namespace

ROOT = Path(__file__).parents[3]
REQUIRED_COMMANDS = ("podman", "runc", "debootstrap", "micromamba", "unshare", "nsenter", "curl", "iptables")
SUITE, PACKAGES = "bookworm", "ca-certificates"
PYTHON = "3.15"
BASE, TQ = f"localhost/tq-test-base:{PYTHON}", "localhost/tq-test"
CERTIFICATES = "/etc/ssl/certs"  # Mounted from the host, so that pip trusts the same certificates.
BUILD_SECONDS_MAX = 1_200
SETTINGS = """
[containers]
# Podman's defaults exceed the hard limits of some hosts.
default_ulimits = ["nofile=20000:20000", "nproc=20000:20000"]
[engine]
# Podman prefers crun, which does not support hosts that mount both cgroup versions.
runtime = "runc"
[network]
# Podman may otherwise choose CNI, which does not resolve container names without another plugin.
network_backend = "netavark"
"""
PROMETHEUS = """
FROM {base}
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends prometheus && install -d -o nobody /prometheus
USER nobody
ENTRYPOINT ["prometheus"]
CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
"""
"""A Dockerfile that behaves like the official Prometheus image."""


def skip_reason() -> str | None:
    """Return the reason why container tests cannot run here, or None."""
    if not os.environ.get("TQ_CONTAINERS"):
        return "takes minutes: make containers"
    if os.geteuid() != 0:
        return "containers in a network of their own need root"
    missing = [name for name in REQUIRED_COMMANDS if shutil.which(name) is None]
    return (
        f"needs {', '.join(missing)} (Debian: podman, runc, netavark, aardvark-dns, debootstrap, curl, iptables; "
        "conda-forge: micromamba)"
        if missing
        else None
    )


class Engine:
    """Runs a container engine's command-line client in the engine's namespaces."""

    def __init__(self, client: str, space: Namespace, environ: dict[str, str]) -> None:
        self._client, self._space, self.environ = client, space, environ

    def __call__(self, *arguments: str, **options: Any) -> str:
        return self._space.run(self._client, *arguments, env=self.environ, **options)

    def run_on_host(self, *argv: str) -> str:
        """Run a command on the containers' host and return its output."""
        return self._space.run(*argv)

    def follow(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a client command and return the process, so that the caller can read its output."""
        command = [*self._space.into, self._client, *arguments]
        return subprocess.Popen(command, env=self.environ, stdout=subprocess.PIPE, text=True)

    def run_compose(self, argv: Sequence[str], environ: dict[str, str]) -> str:
        """Run a Compose client that uses this engine."""
        return self._space.run(*argv, env={**self.environ, **environ}, timeout=BUILD_SECONDS_MAX)


class Podman(Engine):
    """Runs podman in a network namespace, so that its networks leave nothing behind on the host.

    Leaving the ``with`` block removes the containers.
    """

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="tq-podman-")
        settings = Path(self._folder.name, "containers.conf")
        settings.write_text(SETTINGS)
        super().__init__("podman", Namespace("podman"), {**os.environ, "CONTAINERS_CONF": str(settings)})
        self._started: list[str] = []
        self._service: subprocess.Popen[str] | None = None

    def check_health(self, container: str) -> None:
        """Run the image's health check explicitly, because podman needs systemd to schedule it."""
        self("healthcheck", "run", container)

    def start(self, name: str, *arguments: str) -> None:
        self._started.append(name)
        self("run", "--detach", "--name", name, *arguments)

    def build(self, tag: str, dockerfile: str | Path, *arguments: str) -> str:
        """Build an image from the repository root with the host's network. ``dockerfile`` is a path or its text."""
        file, text = ("-", dockerfile) if isinstance(dockerfile, str) else (str(dockerfile), "")
        options = ["--network=host", f"--volume={CERTIFICATES}:{CERTIFICATES}:ro", f"--tag={tag}", f"--file={file}"]
        run(["podman", "build", *options, *arguments, str(ROOT)], self.environ, text)
        return tag

    def base(self) -> str:
        """Return the name of a base image that has Python, building it if necessary."""
        if override := os.environ.get("TQ_BASE"):
            return override
        if subprocess.run(["podman", "image", "exists", BASE], check=False).returncode != 0:
            with tempfile.TemporaryDirectory(prefix="tq-base-") as folder:
                root, packed = Path(folder, "root"), Path(folder, "root.tar")
                run(["debootstrap", "--variant=minbase", f"--include={PACKAGES}", SUITE, str(root)], self.environ)
                self._add_python(root)
                run(["tar", "--create", f"--file={packed}", f"--directory={root}", "."], self.environ)
                run(["podman", "import", str(packed), BASE], self.environ)
        return BASE

    def _add_python(self, root: Path) -> None:
        """Install Python as the manual does, because Debian's is too old. As in Docker's image, it is ``python3``."""
        prefix = f"/opt/python{PYTHON}"
        location = (f"--prefix={root}{prefix}", f"--relocate-prefix={prefix}", "--always-copy")
        packages = ("--override-channels", "--channel=conda-forge", f"python={PYTHON}")
        run(["micromamba", "create", "--quiet", "--yes", *location, *packages], self.environ)
        for name in ("python3", f"python{PYTHON}"):
            (root / "usr/local/bin" / name).symlink_to(f"{prefix}/bin/python{PYTHON}")
        bundle = Path(f"{root}{prefix}/ssl/cert.pem")  # conda-forge's Python ignores the system's certificates.
        bundle.unlink()
        bundle.symlink_to(f"{CERTIFICATES}/ca-certificates.crt")

    def base_with_wheels(self, *sources: Path) -> str:
        """Return a base image in which pip can install tq from these source trees without a network."""
        lines = [f"FROM {self.base()}", "RUN python3 -m venv /tmp/pip"]
        lines += [f"RUN {json.dumps(['sh', '-ec', _format_download(source)])}" for source in sources]
        lines += [r"RUN printf '[global]\nno-index = true\nfind-links = /wheels\n' > /etc/pip.conf"]
        return self.build("localhost/tq-test-wheels", "\n".join(lines))

    def tq(self) -> str:
        """Build deploy/Dockerfile."""
        return self.build(TQ, ROOT / "deploy" / "Dockerfile", f"--build-arg=BASE={self.base()}", "--format=docker")

    def prometheus(self) -> str:
        return self.build("localhost/tq-test-prometheus", PROMETHEUS.format(base=self.base()))

    def serve_docker_api(self) -> dict[str, str]:
        """Serve the Docker API on a private socket, and return the environment that points Docker's clients to it."""
        socket = Path(self._folder.name, "podman.sock")
        self._service = self.follow("system", "service", "--time=0", f"unix://{socket}")
        eventually("podman serves the Docker API", socket.exists, str)
        # Podman has no BuildKit.
        return {"DOCKER_HOST": f"unix://{socket}", "DOCKER_CONFIG": self._folder.name, "DOCKER_BUILDKIT": "0"}

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name in self._started:
            self("rm", "--force", "--time=0", "--volumes", "--ignore", name)
        if self._service is not None:
            self._service.terminate()
            self._service.communicate(timeout=60)
        self._space.close()
        self._folder.cleanup()


def eventually(description: str, condition: Callable[[], bool], logs: Callable[[], str], timeout: float = 60.0) -> None:
    """Poll until the condition is true. Assertion errors, such as from a starting container, are retried."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if condition():
                return
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        assert time.monotonic() < deadline, f"not within {timeout:g} s: {description}\n{logs()[-8_000:]}"
        time.sleep(0.2)


def _format_download(source: Path) -> str:
    """Return a command that lists the dependencies itself, so that its layer stays cached until they change."""
    metadata = tomllib.loads((source / "pyproject.toml").read_text())
    extras = metadata["project"]["optional-dependencies"]
    names = (
        metadata["build-system"]["requires"] + metadata["project"]["dependencies"] + extras["certs"] + extras["grpc"]
    )
    pins = shlex.quote((source / "deploy" / "constraints.txt").read_text())
    return (
        f"echo {pins} > /tmp/pins; /tmp/pip/bin/pip wheel --use-pep517 -q -w /wheels -c /tmp/pins {shlex.join(names)}"
    )


def run(argv: Sequence[str], environ: dict[str, str], text: str = "") -> None:
    process = subprocess.run(
        argv, input=text, env=environ, capture_output=True, text=True, timeout=BUILD_SECONDS_MAX, check=False
    )
    assert process.returncode == 0, (
        f"{' '.join(argv)}: {process.returncode}\n{process.stdout[-4_000:]}{process.stderr[-4_000:]}"
    )
