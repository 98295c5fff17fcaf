"""The environment variable that selects the directory of the application's metrics."""

import os
import sys

import pytest

from tq.worker.metrics.directory import PREFIX, VARIABLE, multiprocess_directory


@pytest.mark.parametrize(("before", "after"), [("", None), ("/srv/web", "/srv/web"), (f"/tmp/{PREFIX}old", None)])
def test_restarted_worker_does_not_inherit_a_deleted_directory(
    before: str, after: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, before)
    monkeypatch.delitem(sys.modules, "prometheus_client.values", raising=False)  # Other tests keep their mode.
    with multiprocess_directory() as directory:
        assert os.environ[VARIABLE] == str(directory.path)
    assert os.environ.get(VARIABLE) == after
