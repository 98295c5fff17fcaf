"""Large arguments and results cross slow links, although each takes longer than a ping's timeout and a lease.

To test the largest sizes at 1, 10 and 100 Mbit/s, set ``TQ_TEST_SLOW_LINKS=1`` and pass ``-o faulthandler_timeout=0``.
That takes about 40 minutes.
"""

import asyncio
import os
from contextlib import ExitStack

import pytest

from tests.integration.cluster.processes import Sandbox, start_all
from tests.support.certificates import Signer
from tests.support.fault_injection.slow_link import SlowLink
from tq import AsyncClient, BrokerUnavailable, Client, limits

IS_FULL = bool(os.environ.get("TQ_TEST_SLOW_LINKS"))
LARGEST = min(limits.PAYLOAD_BYTES_MAX, limits.RESULT_BYTES_MAX)
CASES = (
    [(rate, LARGEST, route) for rate in (1, 10, 100) for route in ("direct", "tls", "follower", "tls-follower")]
    if IS_FULL
    else [(1, 560_000, "tls-follower")]
)
LEASES = {} if IS_FULL else {"lease_ms": 3_500, "heartbeat_ms": 500, "session_ms": 30_000}
TIMEOUT_S = 900


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize(("mbit_per_s", "size", "route"), CASES)
def test_large_task_crosses_slow_links(sandbox: Sandbox, mbit_per_s: int, size: int, route: str) -> None:
    signer = Signer(sandbox.folder)
    ca_file = signer.ca_file if "tls" in route else None
    settings = {"leases": LEASES, "limits": {"disk_free_min_bytes": 0}} | ({"tls": signer.section()} if ca_file else {})
    if "follower" in route:
        brokers = sandbox.brokers(3, settings)
        start_all(brokers)
        targets = [broker.address for broker in brokers if not broker.is_leader()]
    else:
        broker = sandbox.broker(settings)
        broker.start_ready()
        targets = [broker.address] * 2  # With several addresses, clients and workers leave a silent broker sooner.
    payload = os.urandom(size)
    with ExitStack() as stack:
        links = [stack.enter_context(SlowLink(target, mbit_per_s)) for target in targets]
        addresses = ",".join(link.address for link in links)
        worker = sandbox.worker(addresses, "tq.samples", environ={"TQ_CA_FILE": ca_file} if ca_file else None)
        worker.start()

        async def wait_in_coroutine(id: str):
            async with AsyncClient(addresses, ca_file=ca_file, timeout=TIMEOUT_S) as client:
                return await asyncio.gather(client.submit("unserved", payload), client.wait(id))

        with Client(addresses, ca_file=ca_file, timeout=TIMEOUT_S) as client:
            client.queues()  # The next call uses the fast path, unless the connection is encrypted.
            task = client.submit("echo", payload)
        with Client(addresses, ca_file=ca_file) as client:
            info = client.wait(task.id)
        assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)
        assert info.result == payload
        assert asyncio.run(wait_in_coroutine(task.id))[1].result == payload

        # No transfer has bypassed the links by using an address that the cluster advertises.
        assert sum(link.sent_bytes for link in links) > 3 * size
        assert sum(link.received_bytes for link in links) > 3 * size


@pytest.mark.parametrize("is_async", [False, True])
def test_timeout_ends_an_upload_and_a_wait_outlasts_the_request_timeout(sandbox: Sandbox, is_async: bool) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    with Client(broker.address) as direct, direct.register_worker(["echo"]) as session:
        task = direct.submit("echo", b"")
        session.complete(session.claim(wait=30)[0], bytes(500_000))

    with SlowLink(broker.address, 1) as link, asyncio.Runner() as runner, ExitStack() as stack:
        if is_async:
            client = runner.run(AsyncClient(link.address, timeout=2).__aenter__())
            stack.callback(lambda: runner.run(client.__aexit__(None, None, None)))
        else:
            client = stack.enter_context(Client(link.address, timeout=2))
        finish = runner.run if is_async else lambda value: value
        finish(client.queues(timeout=60))
        with pytest.raises(BrokerUnavailable):
            finish(client.submit("echo", bytes(LARGEST)))
        finish(client.queues(timeout=30))  # The rest of the upload would take more than a minute.
        assert len(finish(client.wait(task.id)).result) == 500_000
