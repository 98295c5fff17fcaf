"""Brokers that a tool starts for itself ignore the variables of a real deployment."""

from pathlib import Path

import attrs
import pytest

from tq.config.loading import PATH_SETTINGS, SECTIONS, load
from tq.devserver.processes import Broker

ADDRESS_SETTINGS = [
    f"{section}.{field.name}"
    for section, record in SECTIONS.items()
    for field in attrs.fields(record)
    if field.name.endswith(("listen", "advertise"))
]


@pytest.mark.parametrize(
    "setting",
    [*sorted(PATH_SETTINGS), *ADDRESS_SETTINGS, "node.id", "cluster.join", "cluster.bootstrap", "auth.required"],
)
def test_temporary_broker_ignores_a_deployments_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    monkeypatch.setenv(f"TQ_{setting.upper().replace('.', '__')}", "true")
    broker, file = Broker(tmp_path, {}), tmp_path / "broker.toml"
    assert load(file, broker.environ) == load(file, {})


def test_tuning_variables_apply(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TQ_STORAGE__SYNC", "thread")
    monkeypatch.setenv("TQ_CLUSTER__PROFILE", "fast")
    broker = Broker(tmp_path, {})
    config = load(tmp_path / "broker.toml", broker.environ).config
    assert (config.storage.sync, config.cluster.profile) == ("thread", "fast")
