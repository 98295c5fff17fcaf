"""Submits and runs tasks until the file ``NAME.leave`` exists. Each acknowledged ID is appended to a file."""

import sys
import time
from pathlib import Path

from tests.integration.cluster.embedded.held_tasks import app, echo

if __name__ == "__main__":
    with app.embedded("queue"), open("acknowledged", "a", buffering=1) as acknowledged:
        while not Path(f"{sys.argv[1]}.leave").exists():
            acknowledged.write(f"{echo.submit(7).id}\n")
            time.sleep(0.03)
