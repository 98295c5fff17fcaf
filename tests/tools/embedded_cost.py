"""Measures the memory, disk space and CPU time of an idle embedded queue: ``python -m tests.tools.embedded_cost``."""

import tempfile
import time
from pathlib import Path

import psutil

MIB = 1 << 20
SETTLE_S = 15  # The first check for problems imports more modules.
IDLE_S = 60


def main() -> None:
    host = psutil.Process()
    bare_bytes = host.memory_info().rss
    from tq import App

    with tempfile.TemporaryDirectory() as directory:
        app = App(f"embedded:{directory}")

        @app.task(name="nothing")
        def nothing() -> None:
            pass

        with app.embedded():
            nothing.submit().result()
            (broker,) = host.children()
            time.sleep(SETTLE_S)
            before_s = {process: sum(process.cpu_times()[:2]) for process in (host, broker)}
            time.sleep(IDLE_S)
            for name, process, base_bytes in ("application", host, bare_bytes), ("broker", broker, 0):
                cpu = (sum(process.cpu_times()[:2]) - before_s[process]) / IDLE_S
                print(f"{name}: {(process.memory_info().rss - base_bytes) / MIB:.0f} MiB of RSS, {cpu:.1%} of a core")
            print(f"disk: {sum(path.lstat().st_blocks for path in Path(directory).rglob('*')) * 512 / MIB:.1f} MiB")


if __name__ == "__main__":
    main()
