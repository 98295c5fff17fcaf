"""Simulates several hosts on one machine. Each is a network namespace with an address, a name, and its own /etc, /run
and /var.

The hosts connect to a bridge in another namespace, so no traffic reaches the real network. A namespace exists while a
process is in it. Each one is held by a ``cat`` that reads a pipe from this process, so the namespaces disappear however
this process exits.

Requires root and the commands in ``REQUIRED_COMMANDS``.
"""

import ctypes
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tq.devserver.processes import Process

PRIVATE_DIRECTORIES = ("etc", "run", "var")
REQUIRED_COMMANDS = ("ip", "nft", "nsenter", "ss", "tc", "unshare")
NETWORK = "198.18.0"  # reserved for benchmarks (RFC 2544)
FIRST_HOST_OCTET = 11  # the last octet of the first host's address
RULES = """
table inet links {
    set deaf_to { type ipv4_addr; }
    chain lossy {}
    chain input {
        type filter hook input priority 0
        ip saddr @deaf_to drop
        jump lossy
    }
}
"""
CLONE_FS, CLONE_NEWNS, CLONE_NEWNET = 0x200, 0x20000, 0x40000000
END_SECONDS_MAX = 10


def skip_reason() -> str | None:
    """Return the reason why network namespaces cannot be used here, or None."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [name for name in REQUIRED_COMMANDS if shutil.which(name) is None]
    return f"needs {', '.join(missing)} (Debian: iproute2, nftables, util-linux)" if missing else None


class Namespace:
    """A network namespace, plus any other namespaces in ``kinds``, and the process that keeps them alive."""

    def __init__(self, name: str, before: str = "true", kinds: Sequence[str] = ("--net",)) -> None:
        """Create the namespaces and run the shell command ``before`` in them."""
        self._holder = subprocess.Popen(
            ["unshare", *kinds, "sh", "-ec", f"{before} && ip link set lo up && echo made && exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C must reach only this process.
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"made\n", f"no namespace for {name}"
        self.pid = self._holder.pid
        self.into = ["nsenter", "--target", str(self.pid), *kinds, "--"]

    def run(self, *argv: str, text: str = "", **options: Any) -> str:
        """Run a command in the namespace and return its output. Raises ``AssertionError`` if it fails."""
        options = {"timeout": 60, **options}
        process = subprocess.run(
            [*self.into, *argv], input=text, capture_output=True, text=True, check=False, **options
        )
        assert process.returncode == 0, f"{' '.join(argv)}: {process.returncode}\n{process.stdout}{process.stderr}"
        return process.stdout

    def close(self) -> None:
        assert self._holder.stdin is not None
        assert self._holder.stdout is not None
        self._holder.stdin.close()
        self._holder.wait(END_SECONDS_MAX)
        self._holder.stdout.close()


class Host(Namespace):
    """A simulated host. Its writes to /etc, /run and /var go to overlays in its own directory."""

    def __init__(self, name: str, address: str, folder: Path, mounts: Mapping[Path, str]) -> None:
        """Create the host. ``mounts`` maps real files and directories to their paths on this host."""
        setup = [f"hostname {name}"]
        for top in PRIVATE_DIRECTORIES:
            upper, work = folder / top, folder / f"{top}-work"
            upper.mkdir(parents=True)
            work.mkdir()
            setup.append(f"mount -t overlay -o lowerdir=/{top},upperdir={upper},workdir={work} overlay /{top}")
        for source, target in mounts.items():
            if source.is_dir():
                setup.append(f"mkdir -p {target}")
            setup.append(f"mount --bind {source} {target}")
        super().__init__(name, " && ".join(setup), ("--net", "--mount", "--uts"))
        self.name = name
        self.address = address
        self.folder = folder
        self.processes: list[Process] = []
        self.run("nft", "-f", "-", text=RULES)

    def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function on this host. It runs in a new thread, because each thread can have its own namespaces."""
        outcomes: list[tuple[T | None, BaseException | None]] = []

        def run() -> None:
            try:
                self.enter()
                outcomes.append((function(*arguments), None))
            except BaseException as error:  # noqa: BLE001 - raised again below
                outcomes.append((None, error))

        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        result, error = outcomes[0]
        if error is not None:
            raise error
        return result  # type: ignore[return-value]

    def enter(self) -> None:
        """Move the calling thread, and everything that it starts later, to this host."""
        libc = ctypes.CDLL(None, use_errno=True)
        status = libc.unshare(CLONE_FS)
        for kind, flag in (("net", CLONE_NEWNET), ("mnt", CLONE_NEWNS)):
            with open(f"/proc/{self.pid}/ns/{kind}") as namespace:
                status = status or libc.setns(namespace.fileno(), flag)
        if status:
            raise OSError(ctypes.get_errno(), "setns")

    def process(self, name: str, argv: Sequence[str], environ: Mapping[str, str] | None = None) -> Process:
        """Return a process that will run on this host when it is started."""
        process = Process(name, [*self.into, *argv], self.folder, environ)
        self.processes.append(process)
        return process

    def drop_packets_from(self, *others: Host) -> None:
        """Drop packets from ``others``. They still receive this host's packets."""
        self._links("add", others)

    def accept_packets_from(self, *others: Host) -> None:
        self._links("delete", others)

    def _links(self, verb: str, others: Sequence[Host]) -> None:
        self.run("nft", f"{verb} element inet links deaf_to {{ {', '.join(other.address for other in others)} }}")

    def close(self) -> None:
        for process in reversed(self.processes):
            process.kill_group()
        super().close()


class Network:
    """A bridge and its hosts. Leaving the ``with`` block ends all of their processes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._names = folder / "names"
        self._names.write_text("127.0.0.1 localhost\n")
        self._named: dict[str, str] = {}
        self._ports: dict[Host, str] = {}  # each host's port on the bridge
        self._count = 0
        self.hosts: list[Host] = []
        self._switch = Namespace("switch")
        self._switch.run("ip", "link", "add", "switch", "type", "bridge")
        self._switch.run("ip", "link", "set", "switch", "up")

    def host(self, name: str, mounts: Mapping[Path, str] | None = None) -> Host:
        """Add a host with the next address. The name now resolves to it, even if another host had the name."""
        address, port = f"{NETWORK}.{FIRST_HOST_OCTET + self._count}", f"port{self._count}"
        self._count += 1
        host = Host(name, address, self._folder / address, {self._names: "/etc/hosts", **(mounts or {})})
        self.hosts.append(host)
        self._ports[host] = port
        self._switch.run("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", str(host.pid))
        self._switch.run("ip", "link", "set", port, "master", "switch", "up")
        host.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        host.run("ip", "link", "set", "eth0", "up")
        self._named[name] = address
        self._write_hosts_file()
        return host

    def remove(self, host: Host) -> None:
        """Remove a host, its processes and its name."""
        self.hosts.remove(host)
        host.close()
        del self._named[host.name]
        self._write_hosts_file()

    def _write_hosts_file(self) -> None:
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in self._named.items())]
        self._names.write_text("\n".join(lines) + "\n")  # Write in place, because the file is bind-mounted.

    def cut(self, host: Host, *others: Host) -> None:
        """Partition a host from ``others`` (by default, all hosts) in both directions."""
        for other in self._others(host, others):
            host.drop_packets_from(other)
            other.drop_packets_from(host)

    def heal(self, host: Host, *others: Host) -> None:
        for other in self._others(host, others):
            host.accept_packets_from(other)
            other.accept_packets_from(host)

    def pause(self, host: Host) -> None:
        """Freeze a host: stop its processes and drop its packets, so that its kernel does not respond either."""
        for process in host.processes:
            if process.alive:
                os.killpg(process.pid, signal.SIGSTOP)
        self.cut(host)

    def resume(self, host: Host) -> None:
        self.heal(host)
        for process in host.processes:
            if process.alive:
                os.killpg(process.pid, signal.SIGCONT)

    def restore(self) -> None:
        """Undo all partitions and pauses."""
        for host in self.hosts:
            host.run("nft", "flush set inet links deaf_to")
            for process in host.processes:
                if process.alive:
                    os.killpg(process.pid, signal.SIGCONT)

    def slow(self, host: Host, bytes_per_s: int, loss_percent: int = 0) -> None:
        """Limit a host's inbound bandwidth and drop some packets. Raises ``AssertionError`` if the kernel cannot."""
        port = self._ports[host]
        shape = ("rate", f"{bytes_per_s}bps", "burst", "32kb", "latency", "100ms")
        self._switch.run("tc", "qdisc", "add", "dev", port, "root", "tbf", *shape)
        host.run("nft", f"add rule inet links lossy numgen random mod 100 < {loss_percent} drop")

    def _others(self, host: Host, others: Sequence[Host]) -> Sequence[Host]:
        return others or [other for other in self.hosts if other is not host]

    def close(self) -> None:
        for host in self.hosts:
            host.close()
        self._switch.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
