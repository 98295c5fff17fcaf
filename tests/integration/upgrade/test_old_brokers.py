"""A broker or worker before 0.15.0 is rejected, with a message that says what to upgrade."""

from tests.integration.cluster.processes import tq
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, use_version


def test_command_and_worker_exit_with_the_versions(sandbox, unpack_release):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, unpack_release(released.FOURTEENTH))
    broker.start_ready()
    worker = sandbox.worker(broker, "work", path=[HERE])
    worker.start()
    command = tq("submit", "--type", "echo", brokers=broker.address)
    for code, output in ((command.returncode, command.stderr), (worker.wait(WAIT_S), worker.tail())):
        assert code != 0
        assert "0.14.0" in output
        assert "0.15.0" in output


def test_old_worker_exits_with_the_versions(sandbox, unpack_release):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, None)
    broker.start_ready()
    worker = sandbox.worker(broker, "work", path=[unpack_release(released.FOURTEENTH).code, HERE])
    worker.start()
    assert worker.wait(WAIT_S) != 0
    assert "0.14.0" in worker.last_line()
    assert "0.15.0" in worker.last_line()
