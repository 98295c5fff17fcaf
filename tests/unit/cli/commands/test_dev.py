"""Tests for the event output and cluster files of ``tq dev``. The integration tests run it with real processes."""

from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.commands.sample_events import event
from tests.unit.cli.fake import ID, FakeClient, run
from tq.cli.commands.dev import LINES_PER_SECOND_MAX, EventReporter, write_cluster_config
from tq.config import load
from tq.devserver.run import NodeAddresses
from tq.errors import ConfigError


def report_lines(*events: Any) -> list[str]:
    lines: list[str] = []
    ends = EventReporter(lines.append)
    for one in events:
        ends.add(one)
    ends.flush()
    return lines


def test_each_finished_task_prints_a_line() -> None:
    assert report_lines(
        event(1, "created"),
        event(2, "started", time=2.0),
        event(3, "failed", time=2.25, extra=["Away", "no\ndisk"]),
        event(4, "started", time=3.0),
        event(5, "completed", time=5.5),
        event(6, "dead", time=6, extra="permanent"),
        event(7, "skipped", time=6, extra="unmet"),
    ) == [
        f"echo failed after 250ms: Away: no disk  {ID}",
        f"echo completed after 2.5s  {ID}",
        f"echo dead: permanent  {ID}",
        f"echo skipped: unmet  {ID}",
    ]


def test_event_output_is_rate_limited() -> None:
    lines = report_lines(
        *(event(at, "completed", time=7 + at / 10_000) for at in range(5_000)), event(9_999, "completed", time=9)
    )
    assert len(lines) == LINES_PER_SECOND_MAX + 2
    assert lines[LINES_PER_SECOND_MAX].startswith(f"and {5_000 - LINES_PER_SECOND_MAX:,} more ")


PLACES = [NodeAddresses(f"127.0.0.1:40{n}", f"127.0.0.1:41{n}", f"127.0.0.1:42{n}", f"n{n}") for n in (1, 2, 3)]


def test_rewriting_the_configuration_keeps_the_secret(tmp_path: Path) -> None:
    write_cluster_config(tmp_path / "new", PLACES)
    secret = (tmp_path / "new" / "secret").read_bytes()
    write_cluster_config(tmp_path / "new", PLACES)
    assert (tmp_path / "new" / "secret").read_bytes() == secret
    loaded = load(tmp_path / "new" / "n2.toml", {}).config
    assert (loaded.node.listen, loaded.node.peer_listen) == (PLACES[1].listen, PLACES[1].peer)


def test_single_node_and_cluster_data_are_not_mixed(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    with pytest.raises(ConfigError, match="single broker"):
        write_cluster_config(tmp_path, PLACES)
    (tmp_path / "n1.toml").touch()
    result = run(FakeClient(), "dev", "--data", str(tmp_path))
    assert result.exit_code == 2
    assert "--nodes" in result.stderr


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--nodes", "2"], "one of 1, 3, 5, 7"),
        (["--kill", "n1", "--start", "n1"], "--kill and --start"),
        (["--kill", "n1", "--listen", "127.0.0.1:1"], "tq dev --nodes 3"),
        (["gone.py"], "gone.py does not exist"),
    ],
)
def test_invalid_usage_exits_with_2(args: list[str], expected: str) -> None:
    result = run(FakeClient(), "dev", *args)
    assert result.exit_code == 2
    assert expected in result.stderr
