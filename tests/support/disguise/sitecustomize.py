"""Makes tq's modules see the Python API of macOS or Windows, in a process that runs on Linux.

Python imports this file at startup if its directory is on PYTHONPATH. DISGUISE_AS is "darwin" or "win32". When tq or
PySyncObj imports one of the standard modules below, it gets a view in which some names are missing or behave
differently. The kernel and all other libraries are still those of Linux.
"""

import builtins
import errno
import fcntl
import os
import resource
import select
import socket
import stat
import types

F_FULLFSYNC = 51
LINUX_ONLY = {
    "errno": "ENONET",
    "fcntl": "F_SETPIPE_SZ",
    "os": "MFD_CLOEXEC fdatasync getxattr listxattr memfd_create pipe2 posix_fadvise posix_fallocate sched_getaffinity "
    "sched_getscheduler setxattr waitid",
    "select": "epoll",
    "socket": "MSG_MORE SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK SOCK_SEQPACKET TCP_KEEPIDLE TCP_USER_TIMEOUT",
}
UNIX_ONLY = {
    "os": "O_CLOEXEC O_DIRECTORY O_NOFOLLOW environb fchmod fchown fork geteuid getuid killpg pread pwrite "
    "register_at_fork statvfs sysconf",
    "select": "POLLERR POLLHUP POLLIN POLLOUT poll",
    "signal": "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGUSR1 SIGUSR2 alarm pthread_kill pthread_sigmask",
    "socket": "AF_UNIX MSG_DONTWAIT recv_fds send_fds",
    "time": "clock_gettime clock_gettime_ns",
}
UNIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios")


def macos_fcntl(descriptor, command, *arguments):
    """Emulate F_FULLFSYNC, and record its use by creating the file that FULL_SYNC_MARKER names."""
    if command != F_FULLFSYNC:
        return fcntl.fcntl(descriptor, command, *arguments)
    open(os.environ["FULL_SYNC_MARKER"], "w").close()
    return os.fsync(descriptor)


def macos_getrlimit(kind):
    soft, hard = resource.getrlimit(kind)
    return soft, resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard


def macos_setrlimit(kind, limits):
    if kind == resource.RLIMIT_NOFILE:
        if not 0 <= limits[0] <= 10_240:
            raise ValueError("current limit exceeds maximum limit")
        hard = resource.getrlimit(kind)[1]
        limits = (min(limits[0], hard), hard)
    resource.setrlimit(kind, limits)


def rejecting_sockets(function):
    """Wrap a function of ``os`` so that it takes only files, as on Windows."""

    def call(descriptor, *arguments):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return function(descriptor, *arguments)

    return call


def windows_select(reads, writes, exceptional, *timeout):
    if not (reads or writes or exceptional):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    return select.select(reads, writes, exceptional, *timeout)


class WindowsSocket(socket.socket):
    def connect_ex(self, address):
        code = super().connect_ex(address)
        return 10035 if code == errno.EINPROGRESS else code  # WSAEWOULDBLOCK


REPLACEMENTS = {
    "darwin": {
        "fcntl": {"F_FULLFSYNC": F_FULLFSYNC, "fcntl": macos_fcntl},
        "resource": {"getrlimit": macos_getrlimit, "setrlimit": macos_setrlimit},
        "sys": {"platform": "darwin"},
    },
    "win32": {
        "os": {
            **{name: rejecting_sockets(getattr(os, name)) for name in ("dup", "read", "write")},
            "times": lambda: os.times_result((0.0,) * 5),
        },
        "select": {"select": windows_select},
        "socket": {"socket": WindowsSocket},
        "sys": {"platform": "win32"},
    },
}


def create_view(module, missing, replacements):
    """Return a stand-in for ``module`` that lacks the ``missing`` names and has the ``replacements``."""

    class View(types.ModuleType):
        def __getattribute__(self, name):
            if name in missing:
                raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
            return replacements[name] if name in replacements else getattr(module, name)

        def __setattr__(self, name, value):
            setattr(module, name, value)

    return View(module.__name__)


def disguise(platform):
    real_import = builtins.__import__

    def import_for_platform(name, globals=None, *arguments, **options):
        module = real_import(name, globals, *arguments, **options)
        if (globals or {}).get("__name__", "").partition(".")[0] not in ("tq", "pysyncobj"):
            return module
        missing = LINUX_ONLY.get(name, "").split()
        if platform == "win32":
            if name in UNIX_MODULES:
                raise ModuleNotFoundError(f"No module named {name!r}", name=name)
            missing += UNIX_ONLY.get(name, "").split()
        replacements = REPLACEMENTS[platform].get(name, {})
        return create_view(module, missing, replacements) if missing or replacements else module

    builtins.__import__ = import_for_platform
    if platform == "darwin":
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


disguise(os.environ["DISGUISE_AS"])
