"""Updates keep the quorum. The controllers and the updater are real, and the brokers are simulated."""

import pytest

from tests.system.deploy.kubernetes.installation import UPGRADE, Installation
from tests.system.deploy.kubernetes.pods import CRASHING_IMAGE, MISSING_IMAGE

pytestmark = pytest.mark.timeout(900)


def start(cluster: Installation, *, old: bool = False) -> None:
    cluster.apply("tq:1", old=old)
    cluster.wait_for_brokers("tq:1")


def take_down(cluster: Installation, name: str) -> None:
    cluster.kubelet.down.add(name)
    cluster.eventually(f"{name} is not ready", lambda: name in cluster.images(ready=False))


def test_manifests_of_the_previous_release_lose_the_quorum(simulated: Installation) -> None:
    """This is the reason for the updater, and shows that these tests can detect a lost quorum."""
    start(simulated, old=True)
    take_down(simulated, "tq-0")
    simulated.apply("tq:2", old=True)
    simulated.eventually("a pod is deleted", lambda: simulated.kubelet.fewest_brokers is not None)
    assert simulated.kubelet.deleted[0] == "tq-2"
    assert simulated.kubelet.fewest_brokers == 1


@pytest.mark.parametrize("old", [False, True], ids=["from-current", "from-0.4.0"])
def test_update_waits_for_a_broker_that_was_already_down(simulated: Installation, old: bool) -> None:
    start(simulated, old=old)
    take_down(simulated, "tq-0")
    simulated.apply("tq:2")
    simulated.eventually("tq-0 is replaced", lambda: simulated.images(ready=False) == {"tq-0": "tq:2"})
    simulated.wait_for_updater("waiting")
    assert simulated.images() == {"tq-1": "tq:1", "tq-2": "tq:1"}
    simulated.kubelet.down.clear()
    simulated.wait_for_brokers("tq:2")
    assert simulated.kubelet.deleted == ["tq-0", "tq-2", "tq-1"]
    assert simulated.kubelet.fewest_brokers == 2


def test_update_waits_for_a_broker_that_goes_down_during_it(simulated: Installation) -> None:
    start(simulated)
    simulated.run("""kubectl patch statefulset tq --patch '{"spec": {"minReadySeconds": 3600}}'""")
    simulated.run("kubectl set image statefulset/tq broker=tq:2")
    simulated.delete_pods("tq-2")
    simulated.eventually("tq-2 is updated", lambda: simulated.images().get("tq-2") == "tq:2")
    simulated.wait_for_updater("pausing")
    take_down(simulated, "tq-0")
    simulated.apply("tq:2")  # ends the pause
    simulated.eventually("tq-0 is replaced", lambda: simulated.images(ready=False) == {"tq-0": "tq:2"})
    simulated.wait_for_updater("waiting")
    assert simulated.images() == {"tq-1": "tq:1", "tq-2": "tq:2"}
    simulated.kubelet.down.clear()
    simulated.wait_for_brokers("tq:2")
    assert simulated.kubelet.fewest_brokers == 2


@pytest.mark.parametrize("image", [MISSING_IMAGE, CRASHING_IMAGE])
def test_bad_image_stops_one_broker_until_the_rollback(simulated: Installation, image: str) -> None:
    simulated.set_values({"image": "tq:1"})
    simulated.follow("Installation", 0, 2)
    simulated.upgrade(image=image)
    simulated.eventually("tq-2 is replaced", lambda: simulated.images(ready=False) == {"tq-2": image})
    simulated.wait_for_updater("waiting")
    simulated.run("helm rollback tq")
    simulated.wait_for_brokers("tq:1")
    assert simulated.kubelet.deleted == ["tq-2", "tq-2"]


def test_bad_image_does_not_spread_while_the_quorum_is_lost(simulated: Installation) -> None:
    """The remaining brokers are not ready without a quorum, but they are not broken."""
    start(simulated)
    simulated.apply(CRASHING_IMAGE)
    simulated.eventually("tq-2 is replaced", lambda: simulated.images(ready=False) == {"tq-2": CRASHING_IMAGE})
    take_down(simulated, "tq-0")
    simulated.wait_for_updater("blocked")
    simulated.kubelet.down.clear()
    simulated.eventually("the quorum is back", lambda: simulated.images() == {"tq-0": "tq:1", "tq-1": "tq:1"})
    assert simulated.kubelet.deleted == ["tq-2"]


def test_update_repairs_a_first_start_with_a_missing_image(simulated: Installation) -> None:
    simulated.apply(MISSING_IMAGE)
    simulated.eventually("all pods exist", lambda: len(simulated.images(ready=False)) == 3)
    start(simulated)


def test_crashing_brokers_are_repaired_by_deleting_their_pods(simulated: Installation) -> None:
    simulated.apply(CRASHING_IMAGE)
    simulated.run("kubectl wait pod/tq-0 pod/tq-1 pod/tq-2 --for=jsonpath='{.status.phase}'=Running --timeout=5m")
    simulated.apply("tq:1")
    simulated.wait_for_updater("blocked")
    simulated.delete_pods("--selector=app=tq")
    simulated.wait_for_brokers("tq:1")


def test_machine_cannot_be_drained_while_an_update_has_stopped_a_broker(simulated: Installation) -> None:
    start(simulated)
    simulated.apply(CRASHING_IMAGE)
    simulated.eventually("tq-2 is replaced", lambda: simulated.images(ready=False) == {"tq-2": CRASHING_IMAGE})
    pod = simulated.get("pods/tq-0")["metadata"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "tq-0"}}
    status, _body = simulated.plane.request(
        "POST", f"/api/v1/namespaces/{pod['namespace']}/pods/tq-0/eviction", eviction
    )
    assert status == 429


def test_rollout_restart_replaces_each_pod_once(simulated: Installation) -> None:
    start(simulated)
    simulated.run("kubectl rollout restart statefulset tq")
    simulated.wait_for_updater("idle")
    simulated.wait_for_brokers("tq:1")
    assert simulated.kubelet.deleted == ["tq-2", "tq-1", "tq-0"]
    assert simulated.kubelet.fewest_brokers == 2


@pytest.mark.parametrize("old", [False, True], ids=["from-current", "from-0.4.0"])
def test_helm_adopts_the_plain_manifests(simulated: Installation, old: bool) -> None:
    start(simulated, old=old)
    identity = simulated.get("statefulsets/tq", "apis/apps/v1")["metadata"]["uid"]
    simulated.set_values({"image": "tq:2"})
    simulated.follow("Workers", 1)
    simulated.follow("Migrating from plain manifests to Helm")
    simulated.follow("Updates")
    simulated.wait_for_brokers("tq:2")
    assert simulated.get("statefulsets/tq", "apis/apps/v1")["metadata"]["uid"] == identity
    assert simulated.kubelet.fewest_brokers == 2
    assert set(simulated.images("shop-worker").values()) == {"registry.example/shop:1"}
    simulated.upgrade(image="tq:3", broker={"replicas": 5})  # Helm can now change the fields that kubectl had set.


def test_volume_size_changes_without_restarting_a_broker(simulated: Installation) -> None:
    simulated.follow("Installation")
    simulated.set_values({"broker": {"storage": {"size": "50Gi"}}})
    assert simulated.attempt(UPGRADE).returncode != 0
    simulated.follow("Growing the volumes")
    simulated.wait_for_updater("idle")
    brokers = simulated.get("statefulsets/tq", "apis/apps/v1")
    assert brokers["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == "50Gi"
    assert simulated.kubelet.deleted == []
