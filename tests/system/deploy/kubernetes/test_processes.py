"""Follows docs/operations/kubernetes.md with every container as a real process, so that a wrong flag or path fails."""

import base64
import json
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from tests.support import corruption
from tests.system.deploy.kubernetes.installation import UPGRADE, WAIT_SECONDS_MAX, Installation
from tests.system.deploy.kubernetes.manifests import render
from tests.system.deploy.kubernetes.sources import documented
from tq import Client
from tq.diagnosis.nodes import find_corrupt_nodes

pytestmark = pytest.mark.timeout(1_800)

IMAGE = yaml.safe_load(dict(documented("Installation"))["yaml"])["image"]
APP = """
from tq import App

app = App()

@app.task(name="double")
def double(number: int) -> int:
    return 2 * number
"""


@pytest.fixture(autouse=True)
def worker_image(real: Installation) -> None:
    (real.folder / "image" / "shop").mkdir()
    (real.folder / "image" / "shop" / "tasks.py").write_text(APP)


def add_workers(cluster: Installation) -> None:
    cluster.follow("Workers")
    cluster.upgrade(workers={"shop-worker": {"replicas": 1, "queues": ["default"], "args": ["--max-tasks", "100000"]}})
    cluster.eventually("the worker is ready", lambda: len(cluster.images("shop-worker")) == 1)


def connect(cluster: Installation) -> Client:
    """Return a client. Call this on a host of the network."""
    key = (cluster.folder / "cluster" / "tq-0.tq" / "admin.key").read_text().strip()
    return Client("tq-0.tq:7379,tq-1.tq:7379,tq-2.tq:7379", ca_file=str(cluster.folder / "cluster/ca.pem"), api_key=key)


def submit(cluster: Installation, *queues: str) -> None:
    def run() -> None:
        with connect(cluster) as client:
            for queue in queues:
                client.submit("unhandled", queue=queue)

    cluster.plane.host.call(run)


def queues_with_tasks(cluster: Installation) -> set[str]:
    def read() -> set[str]:
        with connect(cluster) as client:
            return {queue.name for queue in client.queues() if queue.pending_total}

    return cluster.plane.host.call(read)


@contextmanager
def load(cluster: Installation) -> Iterator[None]:
    """Run tasks one after the other during the block. Each must return the correct result."""
    stopping, results, errors = threading.Event(), [], []

    def run() -> None:
        cluster.plane.host.enter()
        try:
            with connect(cluster) as client:
                while not stopping.wait(0.2):
                    payload = json.dumps({"number": len(results)}).encode()
                    task = client.submit("double", payload, content_type="application/json")
                    results.append(json.loads(client.wait(task.id, timeout=120).result))
        except Exception as error:  # noqa: BLE001 - reported below
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
    assert errors == []
    assert results
    assert results == [2 * number for number in range(len(results))]


def voters(cluster: Installation) -> int:
    return sum(node["standing"] == "votes" for node in cluster.tq("cluster-status")["nodes"])


def test_cluster_serves_tasks_during_an_update_and_scaling(real: Installation) -> None:
    real.follow("Installation")
    add_workers(real)
    with load(real):
        real.set_values({"image": "tq:2", "broker": {"env": {"TQ_RETENTION__FINISHED_KEEP_MS": "7200000"}}})
        real.follow("Updates")
        assert real.images() == dict.fromkeys(["tq-0", "tq-1", "tq-2"], "tq:2")
        assert real.kubelet.fewest_brokers == 2
        assert "7200000" in real.run("kubectl exec tq-0 -- tq config show --config /etc/tq/broker.toml")

        real.kubelet.deleted.clear()
        real.upgrade(broker={"replicas": 5})
        real.wait_for_brokers("tq:2", 5)
        real.eventually("the new nodes are voters", lambda: voters(real) == 5)

        real.set_values({"broker": {"replicas": 3}})
        assert "tq cluster remove" in real.attempt(UPGRADE).stderr
        real.follow("Scaling the brokers")
        assert voters(real) == 3
        assert sorted(real.kubelet.deleted) == ["tq-3", "tq-4"]


def test_readiness_needs_a_quorum_and_all_pods_can_restart_at_once(real: Installation) -> None:
    real.follow("Installation")
    submit(real, "kept")
    first, *others = (real.kubelet.pods[f"tq-{number}"] for number in range(3))
    real.plane.network.cut(first.host, *(pod.host for pod in others))
    real.eventually("the partitioned node is not ready", lambda: first.status_of("metrics", "/health/ready") == 503)
    assert first.status_of("metrics", "/health/live") == 200
    real.eventually("the quorum is ready", lambda: all(p.status_of("metrics", "/health/ready") == 200 for p in others))

    real.delete_pods("--selector=app=tq")
    real.wait_for_brokers(IMAGE)
    assert queues_with_tasks(real) == {"kept"}

    real.run("helm uninstall tq\nkubectl wait pod --selector=app=tq --for=delete --timeout=5m")
    real.run("helm install tq deploy/helm/tq --values values.yaml")
    real.wait_for_brokers(IMAGE)
    assert queues_with_tasks(real) == {"kept"}


def corrupt_and_crash(cluster: Installation, name: str, payload: bytes) -> None:
    """Store a task, corrupt its payload on one pod's volume, and make that broker exit by reading it."""
    pod = cluster.kubelet.pods[name]
    queue = payload.hex()  # No other task is in this queue.
    volume = cluster.folder / cluster.get(f"persistentvolumeclaims/data-{name}")["metadata"]["uid"]

    def run() -> None:
        with connect(cluster) as client:
            client.submit("pay", payload, queue=queue)
            index = client.last_index
            cluster.eventually(
                "the task is checkpointed",
                lambda: all((node.get("checkpointed") or 0) >= index for node in client.cluster_status()["nodes"]),
            )
            pod.process.stop()
            corruption.flip(volume / "data", payload)
            pod.process.start()
            cluster.run("kubectl exec tq-0 -- tq cluster wait-ready")
            client.transfer_leadership(f"{name}.tq")
            assert client.register_worker(["pay"], queues=[queue]).claim(1, 30)[0].payload == payload

    cluster.plane.host.call(run)
    assert pod.process.wait(WAIT_SECONDS_MAX) != 0


def test_corrupt_broker_is_repaired_on_its_volume_and_on_a_new_one(real: Installation) -> None:
    def corrupt_nodes() -> list[str]:
        status = real.attempt("kubectl exec tq-0 -- tq cluster-status --output=json").stdout
        return list(find_corrupt_nodes(json.loads(status)))

    def repair(payload: bytes) -> None:
        real.follow("Repairing a corrupt broker", 0)
        real.wait_for_brokers(IMAGE)
        assert (corrupt_nodes(), voters(real)) == ([], 3)
        real.run("kubectl exec tq-2 -- tq backup - --brokers tq-2.tq:7379 > tq.backup")
        assert payload in (real.folder / "tq.backup").read_bytes()
        assert corrupt_nodes() == []  # The backup has verified every row.

    real.follow("Installation")
    add_workers(real)
    pod = real.kubelet.pods["tq-2"]
    with load(real):
        corrupt_and_crash(real, "tq-2", b"first payment")
        pod.process.start()  # The stand-in kubelet does not restart containers.
        real.eventually("the node is reported", lambda: corrupt_nodes() == ["tq-2.tq"])
        real.eventually("the pod is not ready", lambda: list(real.images(ready=False)) == ["tq-2"])
        assert pod.status_of("metrics", "/health/live") == 200
        repair(b"first payment")
        real.run("kubectl exec tq-2 -- test -f /var/lib/tq/data/lost-1/store/data.mdb")
        assert real.kubelet.deleted == []

        corrupt_and_crash(real, "tq-2", b"second payment")
        real.follow("Repairing a corrupt broker", 1)
        real.eventually("a new pod is running", lambda: real.kubelet.pods.get("tq-2", pod) is not pod)
        repair(b"second payment")
        real.run("kubectl exec tq-2 -- test ! -e /var/lib/tq/data/lost-1/store/data.mdb")


def test_scheduled_backups_are_rotated_and_restored(real: Installation) -> None:
    real.follow("Installation")
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    document = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "tq-backups"}, "spec": claim}
    real.run(f"echo '{json.dumps(document)}' | kubectl create --filename -")
    volume = real.folder / real.get("persistentvolumeclaims/tq-backups")["metadata"]["uid"]
    volume.mkdir()
    earlier = [f"tq.2001010{day}T030000Z.backup" for day in range(1, 8)]
    for name in (*earlier, "tq.20010108T030000Z.backup.new", "tq-other.20010101T030000Z.backup"):
        (volume / name).touch()

    submit(real, "before")
    real.follow("Scheduled backups", 0)
    real.upgrade(backup={"schedule": "0 0 29 2 *"})  # Only the test starts a backup.
    real.follow("Scheduled backups", 1)
    *kept, newest = sorted(volume.glob("tq.*"))
    assert [file.name for file in kept] == earlier[1:]
    assert (volume / "tq-other.20010101T030000Z.backup").exists()

    submit(real, "after")
    shutil.copy(newest, real.folder / "tq.backup")
    real.follow("Restoring a backup", 0, 1)
    assert queues_with_tasks(real) == {"before"}


def test_plain_manifests_upgrade_the_previous_ones_and_restore_a_backup(real: Installation) -> None:
    real.follow("Installation", 0)
    real.apply("tq:1", old=True)
    real.wait_for_brokers("tq:1")
    real.run("kubectl delete configmap tq-bootstrap")
    submit(real, "before")
    real.run("kubectl exec tq-0 -- tq backup - > tq.backup")
    real.apply("tq:2")
    real.wait_for_brokers("tq:2")
    assert real.kubelet.fewest_brokers == 2

    submit(real, "after")
    assert queues_with_tasks(real) == {"before", "after"}
    real.follow("Restoring a backup", 2)
    assert queues_with_tasks(real) == {"before"}

    real.follow("Workers", 0)
    real.eventually("the workers are ready", lambda: len(real.images("shop-worker")) == 2)


def scrape_config(cluster: Installation, monitor: Any, pods: list[str]) -> dict[str, Any]:
    """Translate a PodMonitor for these pods, as the Prometheus Operator would."""
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    running = {name: cluster.kubelet.pods[name] for name in pods}
    config = {
        "job_name": f"podMonitor/{monitor['metadata']['name']}",
        "scheme": endpoint.get("scheme", "http"),
        "static_configs": [
            {"targets": [f"{p.host.address}:{p.port(endpoint['port'])}"], "labels": {"__meta_kubernetes_pod_name": n}}
            for n, p in running.items()
        ],
        "relabel_configs": [
            {{"targetLabel": "target_label", "sourceLabels": "source_labels"}.get(k, k): v for k, v in rule.items()}
            for rule in endpoint["relabelings"]
        ],
    }

    def file(selector: Any) -> str:
        path = cluster.folder / f"mounted-{selector['key']}"
        path.write_bytes(base64.b64decode(cluster.get(f"secrets/{selector['name']}")["data"][selector["key"]]))
        return str(path)

    if tls := endpoint.get("tlsConfig"):
        config["tls_config"] = {"ca_file": file(tls["ca"]["secret"]), "server_name": tls["serverName"]}
        config["authorization"] = {"credentials_file": file(endpoint["authorization"]["credentials"])}
    return config


def test_prometheus_scrapes_the_pods_and_reports_the_backlog(real: Installation) -> None:
    real.follow("Installation")
    add_workers(real)
    real.follow("Prometheus and autoscaling")
    real.set_values({"workers": {"shop-worker": {"queues": ["mail.eu", "paused", "unused"]}}})
    documents = render(yaml.safe_load((real.folder / "values.yaml").read_text()))
    backlog = documents["ScaledObject shop-worker"]["spec"]["triggers"][0]["metadata"]["query"]
    scrapes = [
        scrape_config(real, documents["PodMonitor tq"], list(real.images())),
        scrape_config(real, documents["PodMonitor tq-workers"], list(real.images("shop-worker"))),
    ]
    config = real.folder / "prometheus.yml"
    config.write_text(yaml.safe_dump({"global": {"scrape_interval": "3s"}, "scrape_configs": scrapes}))
    host = real.plane.network.host("prometheus")
    host.process(
        "prometheus", ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={host.folder}/tsdb"]
    ).start()

    def query(expression: str) -> list[float]:
        url = f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': expression})}"
        body = json.loads(host.run("curl", "--silent", "--fail-with-body", url))
        return [float(series["value"][1]) for series in body["data"]["result"]]

    try:
        real.eventually("the brokers are scraped", lambda: query('sum(up{job="tq"})') == [3])
        real.eventually("the worker is scraped", lambda: query('sum(up{job="tq-workers"})') == [1])
        real.eventually("unused queues have no backlog", lambda: query(backlog) == [0])
        real.run("kubectl exec tq-0 -- tq queues pause paused")
        submit(real, "paused", "mail-eu", "mail.eu", "mail.eu")
        real.eventually("all nodes report the tasks", lambda: query("sum(tq_tasks_pending)") == [12])
        real.eventually("only the ready tasks of the listed queues count", lambda: query(backlog) == [2])
        for name in ("tq-1", "tq-2"):
            real.kubelet.pods[name].process.kill()
        real.eventually("the backlog is unknown without a leader", lambda: query(backlog) == [])
    finally:
        real.plane.network.remove(host)


def test_http_api_is_served_under_the_documented_names(real: Installation) -> None:
    (_language, commands), *_ = documented("Installation")
    real.run(commands.replace("--later=", "--later=tq-http --later="))
    template = {"metadata": {"annotations": {"team": "web"}}}
    real.set_values({"broker": {"http": {"enabled": True}, "podTemplate": template}})
    real.follow("Installation", 1, 2)
    curl = "curl --silent --output /dev/null --write-out %{http_code} --cacert cluster/ca.pem --connect-to ::tq-1.tq:"
    key = '--header "Authorization: Bearer $(cat cluster/tq-0.tq/admin.key)"'
    for host in ("tq-1.tq", "tq-http"):
        assert [real.run(f"{curl} {option} https://{host}:8080/api/v1/queues") for option in (key, "")] == [
            "200",
            "401",
        ]
