"""The command that ``tq/net/embedded/launch.py`` runs."""

import gc
import os
import signal
import sys

if __name__ == "__main__":
    # A supervisor signals all of a service's processes, but the workers need the broker until they have drained.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    root, start_lock, relation = sys.argv[1:4]
    if relation == "detached" and os.fork():
        os._exit(0)
    gc.disable()  # Imports create no garbage.
    from tq.broker.embedded.main import main

    gc.freeze()
    gc.enable()
    sys.exit(main(root, int(start_lock)))
