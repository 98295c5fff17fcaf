"""The services in deploy/compose.yaml work together and survive the loss of the leader.

Each test runs on Podman with podman-compose and with Docker Compose, and on Docker Engine with Docker Compose.

Grafana is excluded because its image is only available from a registry. ``test_prometheus.py`` tests its queries.
"""

import json
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import yaml

from tests.support.programs import program
from tests.system.deploy.containers import ROOT, Podman, eventually, skip_reason
from tests.system.deploy.docker import Docker, start_docker
from tests.system.deploy.machines import blocks

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]

SERVICES = [
    name for name in yaml.safe_load((ROOT / "deploy" / "compose.yaml").read_text())["services"] if name != "grafana"
]
BROKERS = ("broker1", "broker2", "broker3")
IMAGE = "localhost/tq-test-composed"
TASKS = 200
# After a container has stopped, Podman's DNS server is sometimes unreachable for about 30 seconds.
CLIENT = f"""
from tq import Client
with Client(timeout=90) as client:
    for number in range({TASKS}):
        task = client.submit("echo", str(number).encode())
        assert client.wait(task.id, timeout=90).result == str(number).encode()
        print(number, flush=True)
"""


class Composition:
    def __init__(self, engine: Podman | Docker, client: list[str], environ: dict[str, str]) -> None:
        self._engine, self._client, self._environ = engine, client, environ

    def run_example(self, script: str) -> str:
        """Run commands from the manual with this Compose client."""
        script = script.replace("docker compose -f deploy/compose.yaml", shlex.join(self._client))
        return self._engine.run_compose(["sh", "-ec", script], self._environ)

    def list_running_brokers(self) -> list[str]:
        return [name for name in BROKERS if self._engine("ps", "--quiet", f"--filter=name={container(name)}")]

    def compose(self, *arguments: str) -> str:
        return self._engine.run_compose([*self._client, *arguments], self._environ)

    def image(self) -> Any:
        return json.loads(self._engine("image", "inspect", IMAGE))[0]

    def run(self, service: str, *command: str) -> str:
        return self._engine("exec", container(service), *command)

    def follow(self, *command: str) -> subprocess.Popen[str]:
        return self._engine.follow("exec", container("worker"), *command)

    def status(self) -> Any:
        """Return the cluster status from any running broker."""
        running = self.list_running_brokers()[0]
        return json.loads(self.run(running, "tq", "cluster-status", "--output=json"))

    def leader(self) -> str:
        return next(node["id"] for node in self.status()["nodes"] if node["role"] == "leader")

    def kill(self, service: str) -> None:
        self._engine("kill", "--signal=KILL", container(service))

    def check_health(self, service: str) -> None:
        self._engine.check_health(container(service))

    def start(self, service: str) -> None:
        self._engine("start", container(service))

    def browse(self, url: str, header: str) -> str:
        """Request a URL from the containers' host and return the HTTP status."""
        options = [
            "--silent",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
            "--retry",
            "10",
            "--retry-connrefused",
        ]
        return self._engine.run_on_host("curl", *options, "--header", header, url)

    def eventually(self, description: str, condition: Callable[[], bool]) -> None:
        eventually(description, condition, lambda: self.compose("logs"))


def container(service: str) -> str:
    return f"tq_{service}_1"


@pytest.fixture(scope="module", params=["podman-compose", "docker-compose", "docker-engine"])
def composition(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Composition]:
    folder = tmp_path_factory.mktemp("compose")
    if request.param == "podman-compose":
        client = [sys.executable, "-m", "podman_compose"]
    else:
        client = [program("docker-compose"), "--compatibility"]  # names the containers as podman-compose does
    with ExitStack() as stack:
        engine = podman = stack.enter_context(Podman())
        base, prometheus = podman.base_with_wheels(ROOT), podman.prometheus()
        environ = {"TQ_IMAGE": IMAGE, "PROMETHEUS_IMAGE": prometheus, "BUILDAH_FORMAT": "docker"}
        podman("image", "rm", "--ignore", "--no-prune", IMAGE)  # The first `up` must build the image.
        if request.param == "docker-compose":
            environ |= podman.serve_docker_api()
        elif request.param == "docker-engine":
            engine = stack.enter_context(start_docker())
            podman("save", "--multi-image-archive", f"--output={folder}/images.tar", base, prometheus, timeout=600)
            engine("load", f"--input={folder}/images.tar", timeout=600)
        override = folder / "base.yaml"
        override.write_text(yaml.safe_dump({"services": {"config": {"build": {"args": {"BASE": base}}}}}))
        client += ["--file", str(ROOT / "deploy" / "compose.yaml"), "--file", str(override)]
        composition = Composition(engine, client, environ)
        try:
            composition.compose("up", "--detach", *SERVICES)
            assert not (isinstance(engine, Docker) and engine.has_pulled())
            composition.eventually("all three nodes are available", lambda: composition.status()["may_lose"] == 1)
            yield composition
        finally:
            composition.compose("down", "--volumes", "--timeout=1")


def test_image_declares_the_data_volume(composition: Composition) -> None:
    assert list(composition.image()["Config"]["Volumes"]) == ["/var/lib/tq"]


def test_client_survives_leader_crash(composition: Composition) -> None:
    with composition.follow("python3", "-c", CLIENT) as client:
        assert client.stdout is not None
        for _ in range(20):
            client.stdout.readline()
        leader = composition.leader()
        composition.kill(leader)
        assert client.stdout.read().split()[-1] == str(TASKS - 1)
    assert client.returncode == 0
    composition.eventually("another node is the leader", lambda: composition.leader() != leader)
    composition.start(leader)
    composition.eventually("the node has rejoined", lambda: composition.status()["may_lose"] == 1)


def test_failover_example_kills_the_leader(composition: Composition) -> None:
    if composition.leader() == "broker1":  # The example runs its first command there.
        composition.run("broker1", "tq", "cluster", "transfer")
    leader = composition.leader()
    kill, _, submit = blocks("Docker Compose")[-1][1].strip().rpartition("\n")
    composition.run_example(kill)
    assert set(BROKERS) - set(composition.list_running_brokers()) == {leader}
    composition.eventually("DNS works, and a task completes", lambda: composition.run_example(submit) == "hello")
    composition.start(leader)
    composition.eventually("the node has rejoined", lambda: composition.status()["may_lose"] == 1)


def test_brokers_are_healthy(composition: Composition) -> None:
    composition.check_health("broker2")


def test_web_ui_requires_api_key(composition: Composition) -> None:
    """The web UI is published on the host's loopback address."""
    key = composition.run("broker1", "cat", "/etc/tq/broker1/admin.key").strip()
    for header, status in (("", "401"), (f"Authorization: Bearer {key}", "200")):
        assert composition.browse("http://127.0.0.1:8080/api/v1/queues", header) == status
    assert composition.browse("http://127.0.0.1:8080/", "") == "303"


def test_prometheus_sees_all_nodes(composition: Composition) -> None:
    code = "import urllib.request as r; print(r.urlopen('http://prometheus:9090/api/v1/query?query=sum(up)').read().decode())"

    def read_sums() -> list[str]:
        """Return no sum before the first scrape."""
        rows = json.loads(composition.run("worker", "python3", "-c", code))["data"]["result"]
        return [row["value"][1] for row in rows]

    composition.eventually("three brokers and the worker are up", lambda: read_sums() == ["4"])


def test_worker_image_keeps_its_code_out_of_volumes() -> None:
    with Podman() as podman:
        options = f"--build-arg=BASE={podman.base()}", "--format=docker", "--target=worker"
        base = podman.build("localhost/tq-worker", ROOT / "deploy" / "Dockerfile", *options)
        image = podman.build("localhost/tq-shop", f"FROM {base}\nCOPY tq/samples.py shop.py")
        assert not json.loads(podman("image", "inspect", image))[0]["Config"].get("Volumes")
        code = "import shop; print(shop.__file__)"
        file = podman("run", "--rm", "--network=none", "--entrypoint=python3", image, "-c", code)
    assert file.strip() == "/srv/tq/shop.py"
