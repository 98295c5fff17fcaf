"""The command that ``tq/net/embedded/shared_broker.py`` runs."""

import os
import signal
import sys

from tq.broker.embedded.lean_imports import lean_imports

if __name__ == "__main__":
    # A supervisor signals all of a service's processes, but the workers need the broker until they have drained.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    root, start_lock, relation = sys.argv[1:4]
    if relation == "detached" and os.fork():
        os._exit(0)
    with lean_imports():
        from tq.broker.embedded.main import main
    sys.exit(main(root, int(start_lock)))
