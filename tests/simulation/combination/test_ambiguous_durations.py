"""A duration with a capital M means minutes, and causes one warning wherever it is read."""

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import App
from tq.config import load
from tq.testing import memory_broker

WARNING = "6M means 6m"


@pytest.mark.usefixtures("substitute_free_ports")
@pytest.mark.parametrize("command", ["check", "show"])
def test_configuration_file(command, tmp_path):
    file = tmp_path / "n1.toml"
    file.write_text('[node]\nid = "6M"\n[retention]\ndead_keep_ms = "6M"\nfinished_keep_ms = "6m"\n')
    result = run(FakeClient(), "config", command, "--config", str(file))
    assert (result.exit_code, result.stderr.count(WARNING)) == (0, 1)


def test_environment_variable():
    loaded = load(None, {"TQ_RETENTION__DEAD_KEEP_MS": "6M"})
    assert loaded.config.retention.dead_keep_ms == 360_000
    assert WARNING in loaded.warnings[0]


@pytest.mark.parametrize("command", ["purge", "cancel", "retry"])
@pytest.mark.parametrize("age", ["6M", "6M ago"])
def test_filter_warns_before_the_confirmation(command, age):
    client = FakeClient()
    assert run(client, command, "--older-than", age).stderr.count(WARNING) == 1
    assert client.requests == []


def test_schedule_in_code():
    app = App()

    @app.task
    def bill() -> None: ...

    with pytest.warns(RuntimeWarning, match=WARNING):
        app.cron("@every 6M")(bill)


def test_schedule_from_a_client():
    with memory_broker() as broker, pytest.warns(RuntimeWarning, match=WARNING):
        schedule = broker.client.set_cron("bill", "@every 6M", "bill")
    assert schedule.next[1] - schedule.next[0] == 360
    assert WARNING in schedule.fault
