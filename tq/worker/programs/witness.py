"""Counts the shutdown signals that were sent to a worker's whole process group or service, such as Ctrl-C.

Such a signal also ends the programs of running tasks. An exit status does not show that, because many programs handle
the signal. The worker's own handler cannot tell who else has received it, and may run after the task has completed.

The *witness* is a process in the same group. It blocks these signals, so each stays pending until the next query. It is
not a child of the worker, because tasks may end or wait for all of their process's children. This file is also its
program, which does not import tq.
"""

from __future__ import annotations

import os
import signal
import struct
import sys

MESSAGE = struct.Struct("QQ")  # The number of a query, and in the response the number of signals.


def main() -> None:
    """Respond to the queries on standard input, which is a socket, until the worker closes it."""
    # The worker's programs inherit an ignored signal, as under `nohup`.
    numbers = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT}
    numbers = {number for number in numbers if signal.getsignal(number) != signal.SIG_IGN}
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    if os.fork():
        os._exit(0)
    count = 0
    while query := sys.stdin.buffer.read(MESSAGE.size):
        for number in signal.sigpending() & numbers:
            signal.sigwait([number])
            count += 1
        os.write(0, MESSAGE.pack(MESSAGE.unpack(query)[0], count))


if __name__ == "__main__":
    main()
