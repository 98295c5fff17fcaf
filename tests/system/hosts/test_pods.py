"""Starts the pods of deploy/kubernetes/broker.yaml as a kubelet would, with the same command, environment, files and
probes.
"""

import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.cluster.processes import EAGER
from tests.system.hosts.cluster import ask, init
from tests.system.hosts.network import Host, Network, skip_reason
from tq import Client, limits
from tq.devserver.processes import TQ_COMMAND, pause_while_alive

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))

DEPLOY = Path(__file__).parents[3] / "deploy"
PODS = [f"tq-{number}" for number in range(3)]


def template(file: str) -> Any:
    """Return the pod spec in a manifest."""
    documents = yaml.safe_load_all((DEPLOY / "kubernetes" / file).read_text())
    return next(
        document["spec"]["template"]["spec"] for document in documents if "template" in document.get("spec", {})
    )


class Pods:
    """The broker pods, with the operations that ``kubectl`` offers."""

    def __init__(self, network: Network, folder: Path) -> None:
        pod = template("broker.yaml")
        (self.container,) = pod["containers"]
        names = [f"tq-{number}.tq" for number in range(7)]
        self.secret = _secret(init(folder / "cluster", names[:3], names[3:]) / names[0], pod)
        self._network = network
        self._folder = folder
        self._hosts: dict[str, Host] = {}

    def start(self, *names: str, **environ: str) -> None:
        """Start pods on their own hosts, with their previous disks, and wait until they are ready."""
        for name in names:
            disk = self._folder / name
            disk.mkdir(exist_ok=True)
            host = self._network.host(f"{name}.tq", _mounts(self.container, config=self.secret, data=disk))
            host.process(name, [*EAGER, *_arguments()], _environ(self.container, name) | environ).start()
            self._hosts[name] = host
        for name in names:
            self.eventually(name, lambda name=name: self._is_ready(name))  # type: ignore[misc]

    def delete(self, *names: str) -> None:
        for name in names:
            self._network.remove(self._hosts.pop(name))

    def run(self, *arguments: str) -> str:
        """Run ``tq`` in the first pod, like ``kubectl exec tq-0 -- tq ...``."""
        return self._hosts["tq-0"].run(*TQ_COMMAND, *arguments, env={**os.environ, **_environ(self.container, "tq-0")})

    def ask(self, key: str) -> int:
        """Request the HTTP API as if through ``kubectl port-forward``, and return the status."""
        return ask(self._hosts["tq-0"], "/api/v1/queues", key, port=limits.PORT_HTTP, timeout=30)[0]

    def membership_statuses(self) -> dict[str, str]:
        key = (self.secret / "admin.key").read_text().strip()

        def ask() -> dict[str, str]:
            with Client("tq-0.tq:7379", ca_file=str(self.secret / "ca.pem"), api_key=key) as client:
                nodes = client.cluster_status()["nodes"]
            return {node["id"].partition(".")[0]: node["standing"] for node in nodes}

        return self._hosts["tq-0"].call(ask)

    def eventually(self, name: str, condition: Callable[[], bool]) -> None:
        (process,) = self._hosts[name].processes
        while not condition():
            for other in self._hosts.values():
                assert other.processes[0].alive, other.processes[0].tail()
            pause_while_alive(process)

    def _is_ready(self, name: str) -> bool:
        return all(
            _probe_succeeds(self._hosts[name], self.container[probe]) for probe in ("livenessProbe", "readinessProbe")
        )


def test_pods_form_cluster_run_task_and_scale(tmp_path: Path) -> None:
    worker_pod = template("worker.yaml")
    (worker,) = worker_pod["containers"]
    votes = dict.fromkeys(PODS, "votes")
    with Network(tmp_path) as network:
        pods = Pods(network, tmp_path)
        pods.start(*PODS, TQ_CLUSTER__BOOTSTRAP="true")  # From the ConfigMap for the first start.
        pods.eventually("tq-0", lambda: pods.ask("") != 0)  # The web process starts independently of the probes.
        for key, status in (("", 401), ((pods.secret / "admin.key").read_text().strip(), 200)):
            assert pods.ask(key) == status

        access = tmp_path / "access"
        access.mkdir()
        (access / "worker.key").write_text(pods.run("keys", "create", "--name", "shop", "--role", "worker"))
        (access / "ca.pem").write_bytes((pods.secret / "ca.pem").read_bytes())
        host = network.host("worker", _mounts(worker, access=_secret(access, worker_pod)))
        host.process("worker", [*TQ_COMMAND, "worker", "tq.samples"], _environ(worker, "worker")).start()
        echo = ("submit", "--type=echo", "--payload=hello", "--wait", "--wait-timeout=60s")
        assert pods.run(*echo) == "hello"

        pods.start("tq-3", "tq-4")
        pods.eventually("tq-4", lambda: pods.membership_statuses() == votes | {"tq-3": "votes", "tq-4": "votes"})
        assert "tq-4" in pods.run("cluster-status")
        pods.delete("tq-1")
        pods.start("tq-1")
        pods.run("cluster", "remove", "tq-3.tq", "tq-4.tq", "--yes")
        assert pods.membership_statuses() == votes
        pods.delete("tq-3", "tq-4")
        assert pods.run(*echo) == "hello"


def _secret(folder: Path, pod: Any) -> Path:
    """Give the files the permissions that a kubelet gives to a mounted secret."""
    for file in folder.iterdir():
        file.chmod(pod["volumes"][0]["secret"]["defaultMode"])
    return folder


def _mounts(container: Any, **volumes: Path) -> dict[Path, str]:
    mount_paths = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert mount_paths.keys() == volumes.keys()
    return {folder: mount_paths[name] for name, folder in volumes.items()}


def _arguments() -> list[str]:
    """Return the image's default arguments, which the pod does not override."""
    cmd_match = re.search(r"^CMD (.*)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    assert cmd_match is not None
    return list(json.loads(cmd_match[1]))


def _environ(container: Any, pod: str) -> dict[str, str]:
    environ: dict[str, str] = {}
    for variable in container["env"]:
        if "valueFrom" in variable:
            assert variable["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
        value = variable.get("value", pod)
        for name, earlier_value in environ.items():
            value = value.replace(f"$({name})", earlier_value)
        environ[variable["name"]] = value
    return environ


def _probe_succeeds(host: Host, probe: Any) -> bool:
    assert probe["httpGet"]["port"] == "metrics"
    return ask(host, probe["httpGet"]["path"])[0] == 200
