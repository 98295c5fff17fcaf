"""Several machines on one: each host is a network namespace with an address, a name, and its own /etc, /run and /var.

They hang on a switch that is a namespace, too, so nothing of this is seen by the machine's own network, and nothing
leaves it. A namespace lives as long as somebody is in it. Here that is one ``cat`` each, which reads from us: however
this process ends, the namespaces go with it.

Needs root, and the commands of NEEDED.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from tq.bench.processes import Process

OWN = ("etc", "run", "var")
NEEDED = ("ip", "nft", "nsenter", "ss", "tc", "unshare")
NETWORK = "198.18.0"  # kept for tests between hosts (RFC 2544)
FIRST = 11  # of the first host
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

T = TypeVar("T")


def why_not() -> str | None:
    """Why there can be no network here, or None."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [name for name in NEEDED if shutil.which(name) is None]
    return f"needs {', '.join(missing)} (Debian: iproute2, nftables, util-linux)" if missing else None


class Space:
    """A network to itself, and what else is named in ``kinds``; and who keeps it."""

    def __init__(self, name: str, before: str = "true", kinds: Sequence[str] = ("--net",)) -> None:
        """before: done in it first, in the shell's words."""
        self._keeper = subprocess.Popen(
            ["unshare", *kinds, "sh", "-ec", f"{before} && ip link set lo up && echo made && exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for us
        )
        assert self._keeper.stdout is not None
        assert self._keeper.stdout.readline() == b"made\n", f"no namespace for {name}"
        self.pid = self._keeper.pid
        self.into = ["nsenter", "--target", str(self.pid), *kinds, "--"]

    def run(self, *argv: str, text: str = "", **options: Any) -> str:
        """What a command in here prints. AssertionError with all of it if the command fails."""
        options = {"timeout": 60, **options}
        done = subprocess.run([*self.into, *argv], input=text, capture_output=True, text=True, check=False, **options)
        assert done.returncode == 0, f"{' '.join(argv)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def close(self) -> None:
        assert self._keeper.stdin is not None
        assert self._keeper.stdout is not None
        self._keeper.stdin.close()
        self._keeper.wait(END_SECONDS_MAX)
        self._keeper.stdout.close()


class Host(Space):
    """A machine in the network. What it writes into OWN stays in its folder."""

    def __init__(self, name: str, address: str, folder: Path, mounts: Mapping[Path, str]) -> None:
        """mounts: files and folders of this machine, and where they are seen on that one."""
        before = [f"hostname {name}"]
        for top in OWN:
            upper, work = folder / top, folder / f"{top}-work"
            upper.mkdir(parents=True)
            work.mkdir()
            before.append(f"mount -t overlay -o lowerdir=/{top},upperdir={upper},workdir={work} overlay /{top}")
        for source, place in mounts.items():
            if source.is_dir():
                before.append(f"mkdir -p {place}")
            before.append(f"mount --bind {source} {place}")
        super().__init__(name, " && ".join(before), ("--net", "--mount", "--uts"))
        self.name = name
        self.address = address
        self.folder = folder
        self.processes: list[Process] = []
        self.run("nft", "-f", "-", text=RULES)

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """A function in here: on a thread of its own, for a thread can be elsewhere than its process."""
        ended: list[tuple[T | None, BaseException | None]] = []

        def run() -> None:
            try:
                self.enter()
                ended.append((function(*arguments), None))
            except BaseException as error:  # noqa: BLE001 - raised again below
                ended.append((None, error))

        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        result, error = ended[0]
        if error is not None:
            raise error
        return result  # type: ignore[return-value]

    def enter(self) -> None:
        """This thread, and all that it starts from now on."""
        libc = ctypes.CDLL(None, use_errno=True)
        done = libc.unshare(CLONE_FS)
        for kind, flag in (("net", CLONE_NEWNET), ("mnt", CLONE_NEWNS)):
            with open(f"/proc/{self.pid}/ns/{kind}") as space:
                done = done or libc.setns(space.fileno(), flag)
        if done:
            raise OSError(ctypes.get_errno(), "setns")

    def process(self, name: str, argv: Sequence[str], environ: Mapping[str, str] | None = None) -> Process:
        """Not yet started."""
        process = Process(name, [*self.into, *argv], self.folder, environ)
        self.processes.append(process)
        return process

    def deafen(self, *others: Host) -> None:
        """It hears nothing from them; they hear it."""
        self._links("add", others)

    def listen(self, *others: Host) -> None:
        self._links("delete", others)

    def _links(self, verb: str, others: Sequence[Host]) -> None:
        self.run("nft", f"{verb} element inet links deaf_to {{ {', '.join(other.address for other in others)} }}")

    def close(self) -> None:
        for process in reversed(self.processes):
            process.kill_group()
        super().close()


class Network:
    """A switch and the hosts on it. Leaving its ``with`` block ends all that runs there."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._names = folder / "names"
        self._names.write_text("127.0.0.1 localhost\n")
        self._named: dict[str, str] = {}
        self._ports: dict[Host, str] = {}  # of the switch
        self._count = 0
        self.hosts: list[Host] = []
        self._switch = Space("switch")
        self._switch.run("ip", "link", "add", "switch", "type", "bridge")
        self._switch.run("ip", "link", "set", "switch", "up")

    def host(self, name: str, mounts: Mapping[Path, str] | None = None) -> Host:
        """A new machine with the next address. Who asks for this name finds it from
        now on, and no other that had it before."""
        address, port = f"{NETWORK}.{FIRST + self._count}", f"port{self._count}"
        self._count += 1
        host = Host(name, address, self._folder / address, {self._names: "/etc/hosts", **(mounts or {})})
        self.hosts.append(host)
        self._ports[host] = port
        self._switch.run("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", str(host.pid))
        self._switch.run("ip", "link", "set", port, "master", "switch", "up")
        host.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        host.run("ip", "link", "set", "eth0", "up")
        self._named[name] = address
        self._tell_names()
        return host

    def remove(self, host: Host) -> None:
        """The machine is gone, with all that ran on it, and its name."""
        self.hosts.remove(host)
        host.close()
        del self._named[host.name]
        self._tell_names()

    def _tell_names(self) -> None:
        lines = ["127.0.0.1 localhost", *(f"{where} {who}" for who, where in self._named.items())]
        self._names.write_text("\n".join(lines) + "\n")  # in place: it is mounted

    def cut(self, host: Host, *others: Host) -> None:
        """Nothing passes between it and the others (all, if none are named), in neither direction."""
        for other in self._others(host, others):
            host.deafen(other)
            other.deafen(host)

    def heal(self, host: Host, *others: Host) -> None:
        for other in self._others(host, others):
            host.listen(other)
            other.listen(host)

    def pause(self, host: Host) -> None:
        """As a machine that stands still: its kernel answers nobody either."""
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
        """Whatever was cut or paused."""
        for host in self.hosts:
            host.run("nft", "flush set inet links deaf_to")
            for process in host.processes:
                if process.alive:
                    os.killpg(process.pid, signal.SIGCONT)

    def slow(self, host: Host, bytes_per_s: int, lost_of_100: int = 0) -> None:
        """No more arrives there, and so many packets of a hundred do not. AssertionError: this kernel cannot do it."""
        port = self._ports[host]
        shape = ("rate", f"{bytes_per_s}bps", "burst", "32kb", "latency", "100ms")
        self._switch.run("tc", "qdisc", "add", "dev", port, "root", "tbf", *shape)
        host.run("nft", f"add rule inet links lossy numgen random mod 100 < {lost_of_100} drop")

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
