"""The three-node proxy configurations of docs/reference/http.md, unchanged, through restarts and partitions."""

import base64
import http.client
import json
import ssl
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import attrs
import pytest
import trustme

from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT
from tests.support.programs import program
from tests.system.hosts.cluster import BROKERS, Cluster
from tests.system.hosts.network import Network, skip_reason
from tq import limits

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))

NAME = "tasks.example"
TRIES_MAX = 3


def find_block(language: str, text: str) -> str:
    (block,) = [code for kind, code in blocks(ROOT / "docs/reference/http.md") if kind == language and text in code]
    return block


@attrs.frozen
class Site:
    """The HTTP API as the client's host reaches it through the proxy."""

    cluster: Cluster
    tls: ssl.SSLContext
    has_health_checks: bool

    def request(self, method: str, path: str, document: Any = None, key: str = "") -> tuple[int, bytes]:
        """Return the status and the body. The status is 0 if the connection failed."""
        headers = {"Authorization": f"Bearer {self.cluster.admin_key.read_text().strip()}"}
        headers |= {"Idempotency-Key": key} if key else {}

        def send() -> tuple[int, bytes]:
            connection = http.client.HTTPSConnection(NAME, timeout=45, context=self.tls)
            try:
                connection.request(method, f"/api/v1{path}", document and json.dumps(document), headers)
                response = connection.getresponse()
                return response.status, response.read()
            except (OSError, http.client.HTTPException) as error:
                return 0, str(error).encode()
            finally:
                connection.close()

        return self.cluster.client.call(send)

    def submit(self, queue: str) -> int:
        """Submit a task, and return the number of tries. Retries have no delay, so even a short outage fails."""
        key, responses = uuid.uuid4().hex, []
        for tries in range(1, TRIES_MAX + 1):
            responses.append(self.request("POST", "/tasks", {"type": "t", "queue": queue}, key))
            if responses[-1][0] in (200, 201):
                return tries
        raise AssertionError(responses)

    def accepts_every_write(self) -> bool:
        return all(self.request("POST", "/tasks", {"type": "echo"})[0] == 201 for _ in range(2 * len(BROKERS)))


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    with Network(tmp_path_factory.mktemp("network")) as network:
        yield network


@pytest.fixture(scope="module")
def cluster(network: Network, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    cluster = Cluster(network, tmp_path_factory.mktemp("cluster"), find_block("toml", "0.0.0.0:8080"))
    cluster.start()
    return cluster


@pytest.fixture(params=["haproxy", "nginx"])
def site(
    request: pytest.FixtureRequest, network: Network, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    folder, authority, tls = tmp_path_factory.mktemp("proxy"), trustme.CA(), ssl.create_default_context()
    authority.configure_trust(tls)
    authority.issue_cert(NAME).private_key_and_cert_chain_pem.write_to_path(folder / "site.pem")
    (folder / "ca.pem").write_bytes(cluster.ca_file.read_bytes())
    config, options = find_block(request.param, "broker3"), ["-db", "-f"]
    if request.param == "nginx":
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{kind}_temp_path /etc/tq/{kind};" for kind in kinds)
        config = f"http {{ access_log off; {paths}\n{config} }}"
        config = f"daemon off; master_process off; pid /etc/tq/pid; events {{}} {config}"
        options = ["-e", "stderr", "-c"]
    (folder / "proxy.conf").write_text(config)
    cluster.eventually("all brokers are ready", lambda: all(map(cluster.is_ready, BROKERS)))
    host = network.host(NAME, {folder: "/etc/tq"})
    proxy = host.process(request.param, [program(request.param), *options, "/etc/tq/proxy.conf"])
    proxy.start()
    site = Site(cluster, tls, has_health_checks=request.param == "haproxy")
    try:
        cluster.eventually("the proxy is serving", site.accepts_every_write)
        yield site
    finally:
        print(proxy.tail())
        network.restore()
        network.remove(host)


def test_largest_payload_passes_in_both_directions(site: Site) -> None:
    payload = base64.b64encode(bytes(limits.PAYLOAD_BYTES_MAX)).decode()
    status, body = site.request("POST", "/tasks", {"type": "t", "queue": "large", "payload_base64": payload})
    assert status == 201, body
    status, body = site.request("GET", f"/tasks/{json.loads(body)['id']}")
    assert (status, json.loads(body)["payload_base64"] == payload) == (200, True)


def test_rolling_restart_causes_no_outage_or_duplicate(site: Site, cluster: Cluster) -> None:
    queue, has_finished = uuid.uuid4().hex, threading.Event()

    def submit_steadily() -> list[int]:
        tries = []
        while not has_finished.wait(0.1):
            tries.append(site.submit(queue))
        return [*tries, site.submit(queue)]

    with ThreadPoolExecutor(1) as pool:
        submissions = pool.submit(submit_steadily)
        try:
            cluster.roll()
        finally:
            has_finished.set()
    count = len(submissions.result())
    cluster.eventually(
        "each submission has one task",
        lambda: cluster.with_client(lambda client: len(list(client.list_all(queue=queue)))) == count,
    )


@pytest.mark.parametrize("is_reachable", [True, False], ids=["from the other nodes", "from every host"])
def test_leader_is_partitioned(site: Site, cluster: Cluster, network: Network, is_reachable: bool) -> None:
    leader = cluster.wait_for_leader()
    others = [host for name, host in cluster.brokers.items() if name != leader]
    network.cut(cluster.brokers[leader], *(others if is_reachable else []))
    cluster.eventually("the health check fails", lambda: not cluster.is_ready(leader))
    cluster.wait_for_leader(without=leader)
    if site.has_health_checks or not is_reachable:
        cluster.eventually("the proxy avoids the node", site.accepts_every_write)
    else:
        assert max(site.submit("partition") for _ in BROKERS) == 2
