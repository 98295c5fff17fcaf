"""Configuration files from ``tq config init``."""

import time
from pathlib import Path

from tests.unit.cli.fake import FakeClient, run


def init(folder: Path, *hosts: str) -> tuple[int, str]:
    options = [host if host.startswith("--") else f"--host={host}" for host in hosts]
    result = run(FakeClient(), "config", "init", str(folder), *options, now=time.time)
    return result.exit_code, result.stderr
