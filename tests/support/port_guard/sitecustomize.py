"""Keeps a Python process from binding tq's default ports, which a developer's own cluster may need.

Python imports this file at startup if its directory is on PYTHONPATH, so it imports nothing from the project.
"""

import errno
import os
import socket

DEFAULT_PORTS = (7379, 7380, 8080, 9091)
REPORT_VARIABLE = "PORT_GUARD_REPORT"
NAMESPACE_VARIABLE = "PORT_GUARD_NAMESPACE"


def current_namespace():
    return os.readlink("/proc/thread-self/ns/net")


def guard_bind(report_path, namespace):
    """Return a ``socket.bind`` that rejects the default ports in ``namespace``.

    It also appends each attempt to the report, because a server may treat the error as a port that is in use.
    """
    bind = socket.socket.bind

    def guarded_bind(self, address):
        if isinstance(address, tuple) and address[1] in DEFAULT_PORTS and current_namespace() == namespace:
            with open(report_path, "a") as report:
                print(f"process {os.getpid()} tried to bind {address[0]}:{address[1]}", file=report)
            raise OSError(errno.EADDRINUSE, "tests must not bind tq's default ports")
        bind(self, address)

    return guarded_bind


if __name__ == "sitecustomize" and REPORT_VARIABLE in os.environ:
    socket.socket.bind = guard_bind(os.environ[REPORT_VARIABLE], os.environ[NAMESPACE_VARIABLE])
