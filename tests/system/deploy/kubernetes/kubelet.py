"""A stand-in for the scheduler and the kubelet, because a real kubelet changes settings of the whole machine."""

import threading
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.system.deploy.kubernetes.control_plane import ControlPlane
from tests.system.deploy.kubernetes.pods import MissingObject, ProcessPod, SimulatedPod

SYNC_SECONDS = 0.5


class Kubelet:
    """Runs the pods of one namespace, and reports their states to the API server from a thread.

    Attributes:
        pods: The pods that have been started, by name.
        down: The names of the simulated brokers that do not run, even after their pod is replaced.
        deleted: The names of the broker pods that have been deleted, in order.
        fewest_brokers: The lowest number of brokers that were running, and not terminating, after any deletion.
        error: The exception that ended the thread.
    """

    def __init__(self, plane: ControlPlane, namespace: str, folder: Path, *, simulated: bool) -> None:
        """With ``simulated``, only the updater is a real process."""
        self._plane = plane
        self._api = f"/api/v1/namespaces/{namespace}/pods"
        self._folder = folder
        self._simulated = simulated
        self.pods: dict[str, Any] = {}
        self.down: set[str] = set()
        self.deleted: list[str] = []
        self.fewest_brokers: int | None = None
        self.error: Exception | None = None
        self._brokers: set[str] = set()  # those that are not terminating
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()
        for pod in self.pods.values():
            pod.close()

    def _run(self) -> None:
        try:
            while not self._stopping.wait(SYNC_SECONDS):
                self._sync()
        except Exception as error:  # noqa: BLE001 - raised again by the test that is waiting
            self.error = error

    def _sync(self) -> None:
        pods = self._request("GET", "")["items"]
        # Deletions come first, so that a pod that is only starting does not count as a running broker.
        for pod in sorted(pods, key=lambda pod: "deletionTimestamp" not in pod["metadata"]):
            name = pod["metadata"]["name"]
            if "deletionTimestamp" in pod["metadata"]:
                self._stop(name, pod)
            elif "nodeName" not in pod["spec"]:
                self._request("POST", f"/{name}/binding", {"metadata": {"name": name}, "target": {"name": name}})
            elif name not in self.pods:
                with suppress(MissingObject):  # The pod stays pending, and the next sync tries again.
                    self._start(name, pod)
            else:
                self._report(name, pod)

    def _start(self, name: str, pod: Any) -> None:
        container = pod["spec"]["containers"][0]["name"]
        if self._simulated and container != "updater":
            self.pods[name] = SimulatedPod(pod, lambda: name in self.down, self._has_quorum)
        else:
            self.pods[name] = ProcessPod(self._plane, pod, self._folder)
        if container == "broker":
            self._brokers.add(name)

    def _stop(self, name: str, pod: Any) -> None:
        if name in self._brokers:
            self._brokers.remove(name)
            self.deleted.append(name)
            running = self._count_running()
            self.fewest_brokers = running if self.fewest_brokers is None else min(running, self.fewest_brokers)
        if name in self.pods:
            self.pods[name].terminate()
            if self.pods[name].is_running():
                return
            self.pods.pop(name).close()
        self._request("DELETE", f"/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}})

    def _report(self, name: str, pod: Any) -> None:
        phase, ready = self.pods[name].phase(), str(self.pods[name].is_ready())
        reported = [c["status"] for c in pod["status"].get("conditions", []) if c["type"] == "Ready"]
        if (pod["status"]["phase"], reported) != (phase, [ready]):
            now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            status = {"phase": phase, "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": now}]}
            self._request("PATCH", f"/{name}/status", {"status": status})

    def _count_running(self) -> int:
        return sum(self.pods[name].is_running() for name in self._brokers)

    def _has_quorum(self) -> bool:
        return self._count_running() >= 2

    def _request(self, method: str, path: str, body: Any = None) -> Any:
        status, response = self._plane.request(method, self._api + path, body)
        assert status < 300 or status in (404, 409), response  # A pod may have changed since it was listed.
        return response
