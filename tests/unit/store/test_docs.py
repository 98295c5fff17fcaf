"""Tests that the limits in docs/internals/raft.md match the code and that keys.py documents every table."""

import re
from pathlib import Path

from tq import limits
from tq.limits import MIB
from tq.store import keys, store
from tq.store.tables import Table

PAGE = (Path(__file__).parents[3] / "docs" / "internals" / "raft.md").read_text("utf-8")
ROW = re.compile(r"^\| ([A-Z]+) +\| .+ \|$", re.MULTILINE)


def test_every_table_is_documented() -> None:
    assert ROW.findall(keys.__doc__ or "") == [table.name for table in Table]


def test_documented_limits_match_code() -> None:
    for text in (
        f"`CHECKPOINT_DIRTY_BYTES` ({limits.CHECKPOINT_DIRTY_BYTES // MIB} MiB)",
        f"`CHECKPOINT_DIRTY_BYTES_MAX` ({limits.CHECKPOINT_DIRTY_BYTES_MAX // MIB} MiB)",
        f"`MAP_HEADROOM_BYTES` ({limits.MAP_HEADROOM_BYTES // MIB} MiB)",
        f"as little as {limits.MAP_BYTES_INITIAL // MIB} MiB",
        f"`[storage] checkpoint_ms` ({limits.CHECKPOINT_MS_DEFAULT} ms)",
        f"at most {store.KEY_BYTES_MAX} bytes",
        f"hash of {keys.HASH_BYTES} bytes",
        f"a name above {keys.NAME_PLAIN_BYTES_MAX} bytes",
    ):
        assert text in PAGE.replace("\n", " "), text
