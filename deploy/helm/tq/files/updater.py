"""Replaces the outdated pods of the brokers' StatefulSet without costing the cluster its quorum.

Kubernetes cannot do this itself. With the Parallel policy, a rolling update deletes a pod while another one is down,
because it ignores the disruption budget. With OrderedReady, a pod starts only after the previous one is ready, but no
broker is ready until a quorum is running.

This program only evicts pods, so the API server checks the budget each time, even while a machine is being drained.
It keeps no state. It is not part of the tq package, so that it also runs in an older image after a downgrade.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import ssl
import sys
import threading
from http import HTTPStatus
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
POLL_SECONDS = 2
TIMEOUT_SECONDS = 30


class ApiError(Exception):
    """An error response from the Kubernetes API server."""


def main(name: str) -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    last_report = ""
    while not stopping.is_set():
        try:
            report = advance(name)
        except (ApiError, OSError, http.client.HTTPException) as error:
            report = f"retrying: {error}"
        if report != last_report:
            print(report, flush=True)
        last_report = report
        stopping.wait(POLL_SECONDS)


def advance(name: str) -> str:
    """Evict the next outdated pod if that is safe, and return a line for the log."""
    brokers = request("apis/apps/v1", f"statefulsets/{name}")
    if brokers is None or brokers["status"].get("observedGeneration") != brokers["metadata"]["generation"]:
        return f"waiting: Kubernetes has not processed the StatefulSet {name}"
    status, replicas = brokers["status"], brokers["spec"]["replicas"]
    revision = status["updateRevision"]
    pods = {f"{name}-{n}": request("api/v1", f"pods/{name}-{n}") for n in reversed(range(replicas))}
    unready = [pod_name for pod_name, pod in pods.items() if not is_ready(pod)]
    outdated = [pod_name for pod_name, pod in pods.items() if is_outdated(pod, revision)]
    if not outdated:
        return f"idle: no pod is left to replace for revision {revision}"
    # A broken pod goes first, because the new revision may be its repair, or the rollback of what broke it.
    if broken := [pod_name for pod_name in outdated if pod_name in unready]:
        return "\n".join(evict(pods[pod_name]) for pod_name in broken)
    if unready:
        return f"waiting: revision {revision} needs these pods to be ready: {', '.join(sorted(unready))}"
    if status.get("availableReplicas", 0) < replicas:
        return f"pausing: revision {revision} needs every pod to stay ready for minReadySeconds"
    return evict(pods[outdated[0]])


def is_present(pod: Any) -> bool:
    return pod is not None and "deletionTimestamp" not in pod["metadata"]


def is_ready(pod: Any) -> bool:
    conditions = pod["status"].get("conditions", []) if is_present(pod) else []
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def is_outdated(pod: Any, revision: str) -> bool:
    return is_present(pod) and pod["metadata"]["labels"]["controller-revision-hash"] != revision


def evict(pod: Any) -> str:
    name = pod["metadata"]["name"]
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": name},
        "deleteOptions": {"preconditions": {"uid": pod["metadata"]["uid"]}},  # never evict the pod's replacement
    }
    try:
        request("api/v1", f"pods/{name}/eviction", eviction)
    except ApiError as error:
        return f"blocked: {error}"
    return f"evicted: {name}"


def request(group: str, path: str, body: Any = None) -> Any:
    """GET a resource in this pod's namespace, or POST ``body`` to it. Return None if it does not exist."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ACCOUNT / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    # The token is read for each request, because the kubelet rotates it.
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
    url = f"/{group}/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
    connection = http.client.HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=context)
    try:
        connection.request("POST" if body else "GET", url, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    if response.status == HTTPStatus.NOT_FOUND:
        return None
    if response.status >= HTTPStatus.MULTIPLE_CHOICES:
        is_json = response.getheader("Content-Type") == "application/json"
        raise ApiError(f"{path}: {response.status} {json.loads(text).get('message') if is_json else text}")
    return json.loads(text)


if __name__ == "__main__":
    main(sys.argv[1])
