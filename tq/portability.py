"""The operating system calls that differ between Linux, macOS and Windows.

Linux runs all of tq. macOS runs all of it for development. Windows runs applications: task definitions, clients,
``tq.testing`` and the commands that only talk to a broker. Brokers and workers need Unix, and call ``require_unix``.

Other modules may use only the calls that exist on every system on which they run. ``tests/repo/test_platforms.py``
checks that, and lists the modules that need Unix.
"""

from __future__ import annotations

import errno
import mmap
import os
import select
import signal
import socket
import stat
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import IO, Final, Protocol

if sys.platform != "win32":
    import fcntl
    import resource
    import termios

IS_LINUX: Final = sys.platform == "linux"
IS_MACOS: Final = sys.platform == "darwin"
IS_WINDOWS: Final = sys.platform == "win32"


class UnsupportedPlatform(RuntimeError):
    """The requested part of tq does not run on this operating system."""


def require_unix(feature: str) -> None:
    """Raise UnsupportedPlatform on Windows. Call this before importing the modules that implement ``feature``."""
    if IS_WINDOWS:
        raise UnsupportedPlatform(
            f"{feature} does not run on Windows, because brokers and workers need Linux or macOS. Run it in WSL 2 "
            "(`wsl --install`) or in a container. Programs on Windows can still submit tasks and read their results"
        )


# ---- Durability --------------------------------------------------------------------------------------

ZEROS_CHUNK_BYTES: Final = 1 << 20
FULL_SYNC_UNSUPPORTED_ERRNOS: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def sync_data(descriptor: int) -> None:
    """Make a file's content and size survive a power loss. Raises OSError.

    Do not retry after an error. The kernel may have discarded the unwritten data, so a second call could succeed
    although the data is lost.
    """
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def sync_file(descriptor: int) -> None:
    """Make a file's content and all its metadata survive a power loss. Raises OSError.

    On macOS, ``fsync`` leaves the data in the drive's volatile cache, and only ``F_FULLFSYNC`` flushes that cache. Some
    network file systems do not implement it, so ``fsync`` is the best that they offer.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in FULL_SYNC_UNSUPPORTED_ERRNOS:
                raise
            os.fsync(descriptor)
    else:
        os.fsync(descriptor)


def sync_directory(path: str) -> None:
    """Make the names in a directory survive a power loss. This does nothing on Windows, which has no such call."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def allocate(descriptor: int, count: int) -> None:
    """Extend an empty file to ``count`` bytes that occupy disk space. Raises OSError, possibly after extending it."""
    if sys.platform == "linux":
        os.posix_fallocate(descriptor, 0, count)
    else:
        os.lseek(descriptor, 0, os.SEEK_SET)
        while count > 0:
            count -= os.write(descriptor, bytes(min(count, ZEROS_CHUNK_BYTES)))


def has_address_space(size: int) -> bool:
    """Return whether this process can map another ``size`` bytes. The test uses no memory, and needs Unix."""
    if sys.platform != "win32":
        with suppress(OSError, OverflowError), mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=0):
            return True
    return False


# ---- Files -------------------------------------------------------------------------------------------


def lock_exclusively(descriptor: int) -> None:
    """Lock a file until it is closed. Raises BlockingIOError if it is already locked. This needs Unix."""
    if sys.platform != "win32":
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    else:
        require_unix("locking a file")


def open_private_file(path: str) -> IO[bytes]:
    """Open an empty file for this process's exclusive use, replacing any file that a killed process left behind.

    On Unix, only the owner can read the file. On Windows, it inherits its directory's access control list.

    Raises:
        BlockingIOError: another process is using the file.
        OSError: the file cannot be created.
    """
    if sys.platform == "win32":
        try:
            os.unlink(path)  # Windows refuses this while another process has the file open, which serves as the lock.
        except FileNotFoundError:
            pass
        except PermissionError as error:
            raise BlockingIOError(errno.EAGAIN, "another process is writing this file", path) from error
        return open(path, "x+b")
    else:
        while True:
            file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "w+b")
            try:
                lock_exclusively(file.fileno())
                file_stat = os.fstat(file.fileno())
                if file_stat.st_uid != os.geteuid():  # Its owner could read what we write.
                    os.unlink(path)
                # Use the file only if it is still at this path. Its previous writer may have just renamed it.
                elif os.path.exists(path) and os.path.samestat(os.stat(path), file_stat):
                    os.fchmod(file.fileno(), 0o600)
                    file.truncate(0)
                    return file
            except BaseException:
                file.close()
                raise
            file.close()


def prepare_to_rename_or_remove(file: IO[bytes]) -> None:
    """Close a file on Windows, which cannot rename or remove an open one. On Unix, the file stays open and locked."""
    if IS_WINDOWS:
        with suppress(OSError):  # Callers flush the data that they need first. The descriptor is closed in any case.
            file.close()


def set_mode(descriptor: int, mode: int) -> None:
    """Set a file's permission bits. This does nothing on Windows, which uses access control lists instead."""
    if sys.platform != "win32":
        os.fchmod(descriptor, mode)


def try_copy_permissions(descriptor: int, source: str, source_stat: os.stat_result) -> bool:
    """Give a file the owner, the mode and, on Linux, the extended attributes of ``source``.

    Return whether that succeeded. It never does on Windows, where Python cannot copy an access control list.
    """
    if sys.platform == "win32":
        return False
    else:
        try:
            os.fchown(descriptor, source_stat.st_uid, source_stat.st_gid)
            os.fchmod(descriptor, stat.S_IMODE(source_stat.st_mode))
            if sys.platform == "linux":
                for name in os.listxattr(source):
                    os.setxattr(descriptor, name, os.getxattr(source, name))
        except OSError:
            return False
        return True


def is_world_accessible(path: str | os.PathLike[str]) -> bool:
    """Return whether a file's mode grants any permission to other users. Raises OSError.

    This is false on Windows, which reports such a mode for every file regardless of its access control list.
    """
    return bool(os.stat(path).st_mode & 0o007) and not IS_WINDOWS


def is_needlessly_exposed(path: str | os.PathLike[str]) -> bool:
    """Return whether other users can access a file although its permissions could be changed. Raises OSError.

    The result is False on a read-only file system, such as a Kubernetes secret mount, where they cannot be changed.
    """
    if sys.platform == "win32":
        return is_world_accessible(path)
    else:
        return is_world_accessible(path) and not os.statvfs(path).f_flag & os.ST_RDONLY


def create_memory_file(name: str) -> int | None:
    """Return the descriptor of a new, unnamed file in memory that can be reopened through /proc. Raises OSError.

    Return None if the system has no such files, as macOS and Windows do not. ``name`` appears only in /proc.
    """
    if sys.platform == "linux":
        if hasattr(os, "memfd_create"):
            return os.memfd_create(name)
        try:  # Python builds for old C libraries, such as conda's, lack memfd_create.
            return os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
        except OSError:
            return None
    else:
        return None


def create_unnamed_file(name: str) -> int:
    """Like ``create_memory_file``, but fall back to a deleted temporary file."""
    descriptor = create_memory_file(name)
    if descriptor is not None:
        return descriptor
    import tempfile

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


@contextmanager
def secret_as_path(secret: bytes) -> Iterator[str]:
    """Yield a path from which this process can read ``secret``, for libraries that accept only paths.

    On Linux, the secret stays in memory. Elsewhere, it is in a private temporary directory until the block ends.
    """
    descriptor = create_memory_file("secret")
    if descriptor is not None:
        with os.fdopen(descriptor, "wb") as file:
            file.write(secret)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        import tempfile

        with tempfile.TemporaryDirectory(prefix="tq-") as directory:
            path = os.path.join(directory, "secret")
            with open(path, "xb") as file:
                file.write(secret)
            yield path


def try_resize_pipe(descriptor: int, size: int) -> None:
    """Enlarge a pipe's buffer if possible. Only Linux can, and there a large size can require privileges."""
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size)


MACOS_OPEN_FILE_LIMITS: Final = (24_576, 10_240)
"""The open file limits to try if macOS rejects its own hard limit, "unlimited". Every release accepts the last one."""


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files as far as the system allows. Raises OSError if every increase is rejected."""
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft == hard:
            return
        # macOS reports an unlimited hard limit but may reject it as the soft limit, so smaller values are tried next.
        fallbacks = MACOS_OPEN_FILE_LIMITS if hard == resource.RLIM_INFINITY else ()
        for limit in (hard, *(limit for limit in fallbacks if limit > soft)):
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            except (OSError, ValueError) as error:
                reason = error
            else:
                return
        raise OSError(f"the open file limit stays at {soft}: {reason}")


# ---- Sockets -----------------------------------------------------------------------------------------

AF_UNIX: Final[int | None] = getattr(socket, "AF_UNIX", None)
"""The address family of Unix sockets, or None on Windows."""
NO_NETWORK_ERRNOS: Final[tuple[int, ...]] = (vars(errno)["ENONET"],) if IS_LINUX else ()
"""The error "machine is not on the network", which only Linux has."""
WSAEWOULDBLOCK: Final = 10035
CONNECT_PENDING_ERRNOS: Final = (errno.EINPROGRESS, WSAEWOULDBLOCK)
"""The results of ``connect_ex`` on Unix and on Windows while a non-blocking socket is still connecting."""
WINSOCK_MESSAGES: Final = {
    10013: "Permission denied",
    10049: "Cannot assign requested address",
    10051: "Network is unreachable",
    10060: "Connection timed out",
    10061: "Connection refused",
    10065: "No route to host",
}
"""The usual errors of a connection attempt on Windows, for which ``os.strerror`` has no text."""
SOCKET_BUFFER_BYTES_MIN: Final = 1 << 16

POLLIN: Final[int] = getattr(select, "POLLIN", 0x1)
POLLOUT: Final[int] = getattr(select, "POLLOUT", 0x4)
POLLERR: Final[int] = getattr(select, "POLLERR", 0x8)
POLLHUP: Final[int] = getattr(select, "POLLHUP", 0x10)


class Poll(Protocol):
    """The part of ``select.poll`` that tq uses."""

    def register(self, descriptor: int, events: int, /) -> None: ...
    def unregister(self, descriptor: int, /) -> None: ...
    def poll(self, wait_ms: float | None = None, /) -> list[tuple[int, int]]: ...


class SelectPoll:
    """A ``Poll`` for sockets that is built on ``select.select``. At least one socket must be registered."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, descriptor: int, events: int, /) -> None:
        self._events[descriptor] = events

    def unregister(self, descriptor: int, /) -> None:
        del self._events[descriptor]

    def poll(self, wait_ms: float | None = None, /) -> list[tuple[int, int]]:
        """Wait until a socket is ready or ``wait_ms`` passes, and return each ready descriptor with its events."""
        reads = [descriptor for descriptor, events in self._events.items() if events & POLLIN]
        writes = [descriptor for descriptor, events in self._events.items() if events & POLLOUT]
        # Windows reports a failed connection attempt only as an exceptional condition, not as writability.
        readable, writable, failed = select.select(reads, writes, writes, None if wait_ms is None else wait_ms / 1000)
        ready: dict[int, int] = {}
        for descriptors, event in ((readable, POLLIN), (writable, POLLOUT), (failed, POLLERR)):
            for descriptor in descriptors:
                ready[descriptor] = ready.get(descriptor, 0) | event
        return list(ready.items())


def new_poll() -> Poll:
    """Return a ``select.poll`` object, or a ``SelectPoll`` on Windows and under eventlet, which removes ``poll``."""
    create: Callable[[], Poll] = getattr(select, "poll", SelectPoll)
    return create()


def socket_error(code: int) -> OSError:
    """Return the exception for an error code from ``connect_ex`` or ``SO_ERROR``."""
    return OSError(code, WINSOCK_MESSAGES.get(code) or os.strerror(code))


def send_without_delay(sock: socket.socket) -> None:
    """Disable Nagle's algorithm, unless this is a Unix socket.

    macOS rejects the option once the peer has reset the connection. That error is left to the next read or write.
    """
    if sock.family != AF_UNIX:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def request_socket_buffers(sock: socket.socket, size: int) -> None:
    """Enlarge a socket's send and receive buffers to ``size`` bytes, or as far as the system allows. Raises OSError.

    Linux silently caps a size above its limit. macOS rejects it, so the size is halved until it is accepted.
    """
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        while True:
            try:
                sock.setsockopt(socket.SOL_SOCKET, option, size)
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS or size <= SOCKET_BUFFER_BYTES_MIN:
                    raise
                size //= 2


def private_socket_address(name: str) -> str:
    """Return the Unix socket address that all of this user's processes use for ``name``. Raises OSError.

    On Linux, this is an abstract address, which leaves no file behind. Any user can connect to it or take it, so both
    ends must call ``is_peer_same_user``. On macOS, it is a file in a directory that only this user can enter. That
    directory is not under TMPDIR, which can differ between terminals or be too long for a socket address.
    """
    if sys.platform == "linux":
        return f"\0{name}-{os.getuid()}"
    elif sys.platform == "win32":
        raise OSError(errno.EAFNOSUPPORT, "Windows has no Unix sockets")
    else:
        directory = f"/tmp/tq-{os.getuid()}"
        with suppress(FileExistsError):
            os.mkdir(directory, 0o700)
        found = os.lstat(directory)
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
            raise PermissionError(errno.EACCES, f"{directory} is not a private directory of this user")
        return f"{directory}/{name}"


def remove_socket_file(address: str) -> None:
    """Remove the file of an address from ``private_socket_address``, if it has one."""
    # An address that starts with a zero byte is an abstract address of Linux, which has no file.
    if not address.startswith("\0"):
        with suppress(FileNotFoundError):
            os.unlink(address)


def is_peer_same_user(get_socket_option: Callable[[int, int, int], bytes]) -> bool:
    """Return whether the other end of a connection on a ``private_socket_address`` belongs to this user.

    ``get_socket_option`` is the connection's ``getsockopt`` method.
    """
    if sys.platform == "linux":
        credentials = struct.Struct("3i")  # struct ucred: pid, uid, gid
        _pid, uid, _gid = credentials.unpack(get_socket_option(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))
        return bool(uid == os.getuid())
    else:
        return True  # Other users cannot enter the socket's directory.


# ---- Processes ---------------------------------------------------------------------------------------

HANGUP_SIGNALS: Final[tuple[signal.Signals, ...]] = () if IS_WINDOWS else (vars(signal)["SIGHUP"],)
"""The signal that a process receives when its terminal closes. Windows has none."""
PR_SET_PDEATHSIG: Final = 1


def call_in_forked_child(function: Callable[[], object]) -> None:
    """Call ``function`` in the child after every fork. This does nothing on Windows, which cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def call_before_fork(function: Callable[[], None]) -> None:
    """Call ``function`` in the parent before every fork. Windows has no forks."""
    if sys.platform != "win32":
        os.register_at_fork(before=function)


def kill_when_parent_dies() -> None:
    """Ask the kernel to kill this process when its parent dies. Only Linux can."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def leave_terminal() -> None:
    """Detach this process and its future subprocesses from their controlling terminal, if they have one.

    Descriptors that refer to the terminal stay usable. Only Linux can do this without starting a new session.
    """
    if sys.platform == "linux":
        with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # It fails if there is no terminal.
            fcntl.ioctl(terminal, termios.TIOCNOTTY)


def kill_process_group(leader_pid: int) -> None:
    """Kill all processes in a process group, if any are left. This needs Unix."""
    if sys.platform != "win32":
        try:
            os.killpg(leader_pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        except PermissionError:
            if not IS_MACOS:  # macOS reports this error for a group in which only zombies are left.
                raise
    else:
        require_unix("killing a process group")


def kill_session(leader_pid: int) -> None:
    """Kill all processes in a session, including those in other process groups. This needs Unix."""
    kill_process_group(leader_pid)
    if sys.platform != "win32":
        for pid in _list_pids():
            with suppress(ProcessLookupError, PermissionError):  # The process has exited, or is another user's.
                if pid and os.getsid(pid) == leader_pid:
                    os.killpg(os.getpgid(pid), signal.SIGKILL)


def _list_pids() -> list[int]:
    if IS_LINUX:
        return [int(name) for name in os.listdir("/proc") if name.isdecimal()]
    import psutil

    return psutil.pids()


def has_child_exited(pid: int) -> bool:
    """Return whether a child process has exited, without collecting its exit status."""
    if sys.platform == "linux":
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    else:  # Python has no os.waitid on macOS before 3.13.
        import psutil

        try:
            return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True


def usable_cpu_count() -> int:
    """Return the number of CPUs that this process may run on."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    else:
        return os.cpu_count() or 1


def reload_time_zone() -> None:
    """Apply the ``TZ`` environment variable to this process. Windows cannot do that."""
    if sys.platform != "win32":
        time.tzset()


def has_realtime_priority() -> bool:
    """Return whether this process runs under a real-time scheduling policy of Linux."""
    if sys.platform == "linux":
        return os.sched_getscheduler(0) in (os.SCHED_RR, os.SCHED_FIFO)
    else:
        return False


def read_proc_fields(path: str) -> dict[str, str]:
    """Return the ``name: value`` lines of a file under Linux's /proc, or no fields on other systems. Raises OSError."""
    if not IS_LINUX:
        return {}
    with open(f"/proc/{path}", encoding="utf-8", errors="replace") as file:
        return {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in file)}


# ---- Time --------------------------------------------------------------------------------------------


def kernel_ticks_ms() -> int:
    """Return a coarse monotonic time in milliseconds, from a source that libraries that freeze time do not patch.

    ``os.times().elapsed`` is such a source only on Linux. It follows the wall clock on macOS, and is zero on Windows.
    """
    if sys.platform == "linux":
        return round(os.times().elapsed * 1000)
    elif sys.platform == "win32":
        return _windows_tick_counter()()
    else:  # Like time.monotonic, CLOCK_UPTIME_RAW stops while a Mac sleeps.
        return time.clock_gettime_ns(getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)) // 1_000_000


@cache
def _windows_tick_counter() -> Callable[[], int]:
    """Return Windows' ``GetTickCount64``, or the ordinary monotonic clock if ctypes cannot load system libraries."""
    import ctypes

    load_library = getattr(ctypes, "WinDLL", None)
    if load_library is None:
        return lambda: time.monotonic_ns() // 1_000_000
    function = load_library("kernel32").GetTickCount64
    function.restype = ctypes.c_uint64
    counter: Callable[[], int] = function
    return counter
