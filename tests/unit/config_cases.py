"""Invalid configuration files, and helpers that load them."""

from pathlib import Path
from typing import Any

import pytest

from tq import config as c
from tq.errors import ConfigError


def load(tmp_path: Path, text: str = "", flags: dict[str, Any] | None = None, **environ: str) -> c.LoadedConfig:
    file = tmp_path / "n1.toml"
    file.write_text(text)
    return c.load(file, environ, flags)


def load_errors(tmp_path: Path, text: str = "", **environ: str) -> list[str]:
    """Return the errors of an invalid configuration, without the heading line."""
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text, **environ)
    first, *lines = caught.value.message.splitlines()
    assert str(tmp_path / "n1.toml") in first
    return [line.removeprefix("  ") for line in lines]


INVALID_FILES = [
    ("node = 5", ("[node]", "section")),
    ("[[node]]\nid = 'a'", ("[node]", "section")),
    ("[leases]\nlease_ms = 30000.0", ("leases.lease_ms = 30000.0", "integer", "milliseconds")),
    ("[leases]\nlease_ms = true", ("leases.lease_ms = true", "integer")),
    ("[leases]\nlease_ms = [1]", ("leases.lease_ms = [1]", "integer")),
    ("[node]\nid = ''", ('node.id = ""', "1 to 128")),
    ("[node]\nid = ' '", ('node.id = " "', "1 to 128")),
    ("[node]\ndata_dir = ''", ('node.data_dir = ""', "directory")),
    ("[cluster]\nprofile = 'slow'", ('cluster.profile = "slow"', "default, fast")),
    ("[cluster]\nprofile = ['fast']", ("cluster.profile = ['fast']", "default, fast")),
    ("[cluster]\nnane = 'x'", ("cluster.nane", "name?")),
    ("[node]\nLISTEN = 'x'", ("node.LISTEN", "listen?")),
    ("listen = 'x'", ("listen", "[node]")),
    ("[leases]\nlease_ms = '30 ticks'", ('leases.lease_ms = "30 ticks"', "integer", "milliseconds")),
    ("[storage]\nlog_keep_bytes = '1 disk'", ('storage.log_keep_bytes = "1 disk"', "integer", "(bytes)")),
    ("[storage]\nx = 1", ("storage.x", "checkpoint_ms, log_keep_bytes, remote_disk, sync")),
    ("[node]\nlisten = '127.0.0.1:9091'", ('node.metrics_listen = "127.0.0.1:9091"', "node.listen")),
    ("[leases]\nlease_ms = 20000", ("leases.heartbeat_ms = 15000", "lease_ms (20000)", "session_ms (30000)")),
]


def entry(number: int, **more: object) -> str:
    fields = {"id": f"n{number}", "peer": f"127.0.0.1:{7380 + number}", "client": f"127.0.0.1:{7370 + number}", **more}
    return "{" + ", ".join(f"{key} = {value!r}" for key, value in fields.items()) + "}"


def cluster(*entries: str, secret: str = "secret_file = 'secret'\n", node: str = "") -> str:
    return f"[node]\n{node}\n[cluster]\n{secret}peers = [{', '.join(entries)}]\n"


INVALID_CLUSTERS = [
    (cluster(entry(1), entry(2)), ("cluster.peers", "2 nodes", "1, 3, 5 or 7")),
    (cluster(entry(1), entry(2), entry(2)), ("cluster.peers", 'id = "n2"', "twice")),
    (cluster(entry(1), entry(2), entry(3, client="127.0.0.1:7371")), ('client = "127.0.0.1:7371"', "twice")),
    (cluster(entry(1), entry(2), entry(3), node="id = 'n9'"), ('node.id = "n9"', "cluster.peers")),
    (cluster(entry(1), entry(2), entry(3), secret=""), ("cluster.secret_file",)),
]
