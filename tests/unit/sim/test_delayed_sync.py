import pytest

from tq.errors import InternalError
from tq.sim.delayed_sync import DelayedSync


def test_job_waits_until_run() -> None:
    sync = DelayedSync()
    done: list[str] = []
    sync.wake = lambda: done.append("rung")
    sync.run()
    assert (done, sync.in_flight, sync.take()) == ([], False, None)
    sync.start(lambda: done.append("synced"))
    assert (done, sync.in_flight, sync.take()) == ([], True, None)
    with pytest.raises(InternalError, match="in flight"):
        sync.start(lambda: None)
    sync.run()
    assert done == ["synced", "rung"]
    assert sync.in_flight
    result = sync.take()
    assert result is not None
    assert result.error is None
    assert not sync.in_flight
    assert sync.statistics().syncs == 1


def test_job_error_is_returned_in_result() -> None:
    sync = DelayedSync()

    def fail() -> None:
        raise OSError("no")

    sync.start(fail)
    sync.run()
    result = sync.take()
    assert result is not None
    assert str(result.error) == "no"


def test_close_runs_pending_job() -> None:
    sync = DelayedSync()
    done: list[str] = []
    sync.start(lambda: done.append("synced"))
    sync.close()
    assert done == ["synced"]
