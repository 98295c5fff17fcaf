"""Lists the senders of the shutdown signals that reach a worker's whole process group or service, such as Ctrl-C.

Such a signal also ends the programs of running tasks. An exit status does not show that, because many programs handle
the signal. The worker's own handler cannot tell who else has received it, and may run after the task has completed.

The *witness* is a process in the same group. It blocks these signals, so each stays pending until the next query. It is
not a child of the worker, because tasks may end or wait for all of their process's children. This file is also its
program, which does not import tq.
"""

import os
import signal
import struct
import sys

QUERY = struct.Struct("QQ")  # The number of the query, and the index of a signal.
RESPONSE = struct.Struct("Qq")  # The number of the query, and the process ID of that signal's sender.
NO_SIGNAL = -1
UNKNOWN_SENDER = -2
OUTSIDE_SENDER = 0  # A terminal, or a process outside the container.


def main() -> None:
    """Respond to the queries on standard input, which is a socket, until the worker closes it."""
    # The worker's programs inherit an ignored signal, as under `nohup`.
    numbers = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT}
    numbers = {number for number in numbers if signal.getsignal(number) != signal.SIG_IGN}
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    if os.fork():
        os._exit(0)
    senders: list[int] = []
    while data := sys.stdin.buffer.read(QUERY.size):
        senders += map(_take_signal, signal.sigpending() & numbers)
        query, index = QUERY.unpack(data)
        os.write(0, RESPONSE.pack(query, senders[index] if index < len(senders) else NO_SIGNAL))


def _take_signal(number: int) -> int:
    """Consume a pending signal, and return its sender."""
    if wait_with_sender := getattr(signal, "sigwaitinfo", None):  # macOS lacks it, and this program cannot import tq.
        return int(wait_with_sender([number]).si_pid)
    signal.sigwait([number])
    return UNKNOWN_SENDER


if __name__ == "__main__":
    main()
