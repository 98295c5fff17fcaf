"""Containers for tests: images made of deploy/, and podman in a network of its own.

The base comes from a registry where TQ_BASE names it; else debootstrap makes one of
Debian's packages, once: podman keeps it.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.system.hosts.network import Space

ROOT = Path(__file__).parents[3]
NEEDED = ("podman", "debootstrap", "unshare", "nsenter", "curl", "iptables")
SUITE, PACKAGES = "bookworm", "python3,python3-venv,ca-certificates"
BASE, TQ = "localhost/tq-test-base", "localhost/tq-test"
CERTIFICATES = "/etc/ssl/certs"  # of this machine, so that pip trusts what it trusts
BUILD_SECONDS_MAX = 1_200
LIMITS = ["nofile=20000:20000", "nproc=20000:20000"]  # podman's own are above what some machines let anybody have
PROMETHEUS = """
FROM {base}
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends prometheus && install -d -o nobody /prometheus
USER nobody
ENTRYPOINT ["prometheus"]
CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
"""
"""As the image that its makers publish."""


def why_not() -> str | None:
    """Why no container is started here, or None."""
    if not os.environ.get("TQ_CONTAINERS"):
        return "takes minutes: make containers"
    if os.geteuid() != 0:
        return "containers in a network of their own need root"
    missing = [name for name in NEEDED if shutil.which(name) is None]
    return (
        f"needs {', '.join(missing)} (Debian: podman, runc, netavark, aardvark-dns, debootstrap, curl, iptables)"
        if missing
        else None
    )


class Podman:
    """Its networks are in a namespace, so that nothing is left of them. Leaving the
    ``with`` block removes the containers."""

    def __init__(self) -> None:
        self._space = Space("podman")
        self._folder = tempfile.TemporaryDirectory(prefix="tq-podman-")
        settings = Path(self._folder.name, "containers.conf")
        settings.write_text(f"[containers]\ndefault_ulimits = {LIMITS}\n")
        self.environ = {**os.environ, "CONTAINERS_CONF": str(settings)}
        self._started: list[str] = []

    def __call__(self, *arguments: str, **options: Any) -> str:
        return self._space.run("podman", *arguments, env=self.environ, **options)

    def beside(self, *argv: str) -> str:
        """What a command prints on the machine that has the containers."""
        return self._space.run(*argv)

    def follow(self, *arguments: str) -> subprocess.Popen[str]:
        """While it runs. What it prints can be read."""
        command = [*self._space.into, "podman", *arguments]
        return subprocess.Popen(command, env=self.environ, stdout=subprocess.PIPE, text=True)

    def start(self, name: str, *arguments: str) -> None:
        self._started.append(name)
        self("run", "--detach", "--name", name, *arguments)

    def build(self, tag: str, dockerfile: str | Path, *arguments: str) -> str:
        """From the root of the repository, with the network of this machine. dockerfile: a path, or the text itself."""
        file, text = ("-", dockerfile) if isinstance(dockerfile, str) else (str(dockerfile), "")
        options = ["--network=host", f"--volume={CERTIFICATES}:{CERTIFICATES}:ro", f"--tag={tag}", f"--file={file}"]
        run(["podman", "build", *options, *arguments, str(ROOT)], self.environ, text)
        return tag

    def base(self) -> str:
        """An image with Python."""
        if given := os.environ.get("TQ_BASE"):
            return given
        if subprocess.run(["podman", "image", "exists", BASE], check=False).returncode != 0:
            with tempfile.TemporaryDirectory(prefix="tq-base-") as folder:
                root, packed = Path(folder, "root"), Path(folder, "root.tar")
                run(["debootstrap", "--variant=minbase", f"--include={PACKAGES}", SUITE, str(root)], self.environ)
                run(["tar", "--create", f"--file={packed}", f"--directory={root}", "."], self.environ)
                run(["podman", "import", str(packed), BASE], self.environ)
        return BASE

    def tq(self) -> str:
        """The image of deploy/Dockerfile, or the one that TQ_IMAGE names."""
        if given := os.environ.get("TQ_IMAGE"):
            return given
        return self.build(TQ, ROOT / "deploy" / "Dockerfile", f"--build-arg=BASE={self.base()}", "--format=docker")

    def prometheus(self) -> str:
        return self.build("localhost/tq-test-prometheus", PROMETHEUS.format(base=self.base()))

    def compose(self, *arguments: str, **environ: str) -> str:
        """With deploy/compose.yaml."""
        command = [sys.executable, "-m", "podman_compose", "--file", str(ROOT / "deploy" / "compose.yaml")]
        return self._space.run(*command, *arguments, env={**self.environ, **environ}, timeout=300)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name in self._started:
            self("rm", "--force", "--time=0", "--volumes", "--ignore", name)
        self._space.close()
        self._folder.cleanup()


def eventually(what: str, look: Callable[[], bool], logs: Callable[[], str], timeout: float = 60.0) -> None:
    """Wait until it is so. What fails meanwhile (a container that does not answer yet) is looked at again."""
    end = time.monotonic() + timeout
    while True:
        try:
            if look():
                return
        except AssertionError:
            if time.monotonic() > end:
                raise
        assert time.monotonic() < end, f"not within {timeout:g} s: {what}\n{logs()[-8_000:]}"
        time.sleep(0.2)


def run(argv: Sequence[str], environ: dict[str, str], text: str = "") -> None:
    done = subprocess.run(
        argv, input=text, env=environ, capture_output=True, text=True, timeout=BUILD_SECONDS_MAX, check=False
    )
    assert done.returncode == 0, f"{' '.join(argv)}: {done.returncode}\n{done.stdout[-4_000:]}{done.stderr[-4_000:]}"
