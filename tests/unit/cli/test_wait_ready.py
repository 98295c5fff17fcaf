"""Tests for waiting for a node that is copying the cluster's data."""

import pytest

from tq.cli.base import CliEnv
from tq.cli.wait_ready import wait_until_ready

READY_S = 300


def sending(done_bytes, **more):
    return {"bytes": done_bytes, "of_bytes": 1000, "left_ms": 120_000, "is_slow": False, **more}


def three_phases(second):
    if second < 100:
        return sending(0, of_bytes=None, preparation={"bytes": second, "of_bytes": 1000, "left_ms": None})
    return sending(second % 100, is_verifying=second >= 200)


@pytest.mark.parametrize(
    ("copy_at", "waits_for_copies", "waited_s"),
    [
        pytest.param(three_phases, True, READY_S, id="steady"),
        pytest.param(three_phases, False, 60, id="explicit limit"),
        pytest.param(lambda second: sending(min(second, 30)), True, 90, id="stalled"),
        pytest.param(lambda second: sending(second % 21), True, 80, id="starting over"),
        pytest.param(lambda second: sending(second, is_slow=True), True, 60, id="slower than the log"),
    ],
)
def test_wait_continues_only_while_the_copy_advances(copy_at, waits_for_copies, waited_s, capsys):
    class Cluster:
        second = 0

        def sleep(self, _seconds):
            self.second += 1

        def cluster_status(self):
            return {"cluster": {"term": 1}, "nodes": [{"id": "n2", "copy": copy_at(self.second)}]}

    cluster = Cluster()
    env = CliEnv(sleep=cluster.sleep, now=lambda: cluster.second)

    def check(_status, _allowed_lag):
        return "" if cluster.second == READY_S else "n2 is behind"

    wait_until_ready(env, cluster, check, 60, float("inf"), waits_for_copies=waits_for_copies)
    assert cluster.second == waited_s
    assert "of 1000 bytes" in capsys.readouterr().err
