"""The warning about code in the broker image's volume."""

import os
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tq.worker.process_state.environment import warn_about_code_in_volume

HERE = str(Path(__file__).parent)


@pytest.mark.parametrize(("volume", "is_mount", "count"), [(HERE, True, 1), (HERE, False, 0), (HERE[:-1], True, 0)])
def test_only_code_in_the_mounted_volume_is_reported(monkeypatch, volume, is_mount, count):
    monkeypatch.setattr(os.path, "ismount", lambda _path: is_mount)
    with capture_logs() as records:
        warn_about_code_in_volume(volume)
    assert len(records) == count
