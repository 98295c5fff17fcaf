"""The chart renders valid resources from valid values, and rejects other values with an error that names them."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from tests.system.deploy.kubernetes.manifests import CHART, FILES, MANIFESTS, generate, render

WORKER = {"image": "shop", "app": "shop.tasks:app"}
PROMETHEUS = {"enabled": True, "prometheusUrl": "http://prometheus:9090"}
PLACEMENT = {"nodeSelector": {"pool": "queue"}, "tolerations": [{"key": "queue", "operator": "Exists"}]}
SPREAD = {"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule"}
EVERY_VALUE = {
    "image": "registry.example/tq@sha256:0123",
    "imagePullSecrets": [{"name": "registry"}],
    "broker": {
        "replicas": 7,
        "secret": "certificates",
        "env": {"TQ_LOG__FORMAT": "text"},
        "storage": {"size": "1.5Ti", "className": "local", "directory": "second"},
        "resources": {"limits": {"memory": "2Gi"}},
        "antiAffinity": False,
        "topologySpreadConstraints": [SPREAD],
        **PLACEMENT,
    },
    "workers": {
        "idle": {**WORKER, "replicas": 0},
        "mail": {
            **WORKER,
            **PLACEMENT,
            "secret": "access",
            "queues": ["urgent", "mail"],
            "concurrency": 16,
            "drainSeconds": 600,
            "args": ["--max-tasks", "10"],
            "env": [{"name": "MODE", "value": "live"}],
            "envFrom": [{"secretRef": {"name": "database"}}],
            "resources": {"requests": {"cpu": "1"}},
            "autoscaling": {"minReplicas": 0, "maxReplicas": 9},
        },
    },
    "backup": {"enabled": True, "claim": "backups", "schedule": "@hourly", "keep": 1},
    "restore": True,
    "monitoring": {**PROMETHEUS, "secret": "metrics", "job": "tq-jobs", "labels": {"release": "prometheus"}},
}


def autoscaled(**autoscaling: int) -> dict[str, Any]:
    return {"workers": {"mail": {**WORKER, "queues": ["mail"], "autoscaling": autoscaling}}}


@pytest.mark.parametrize("name", FILES)
def test_manifest_equals_the_output_of_helm(name: str) -> None:
    assert (MANIFESTS / name).read_text() == generate(name), "run `make manifests`"


def test_chart_passes_lint() -> None:
    subprocess.run(["helm", "lint", "--strict", str(CHART)], check=True)


def test_every_value_gives_valid_resources() -> None:
    documents = render(EVERY_VALUE, "jobs")
    for document in documents.values():
        if document["kind"] not in ("PodMonitor", "ScaledObject"):
            kubernetes_validate.validate(document, "1.35", strict=True)
    assert documents["Deployment idle"]["spec"]["replicas"] == 0
    assert "replicas" not in documents["Deployment mail"]["spec"], "an upgrade would undo KEDA's scaling"
    assert documents["Deployment mail"]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] > 600
    assert documents["ScaledObject mail"]["spec"]["minReplicaCount"] == 0
    assert documents["ScaledObject mail"]["spec"]["triggers"][0]["metadata"]["threshold"] == "16"
    (broker,) = documents["StatefulSet jobs"]["spec"]["template"]["spec"]["containers"]
    assert [variable["value"] for variable in broker["env"] if variable["name"] == "TQ_LOG__FORMAT"] == ["text"]


def test_no_resource_refers_to_the_default_release_name() -> None:
    documents = render({**EVERY_VALUE, "monitoring": {**PROMETHEUS, "job": "tqx"}}, "jobs")
    assert not re.findall(r"\btq-\w+|\w\.tq\b|: tq$", yaml.safe_dump(documents), re.MULTILINE)


def test_commented_example_in_the_values_is_valid() -> None:
    example = (CHART / "values.yaml").read_text().split("workers: {}\n")[1].split("\n\n")[0]
    workers = yaml.safe_load(re.sub(r"^#", "", example, flags=re.MULTILINE))
    assert "ScaledObject shop-worker" in render({"workers": workers, "monitoring": PROMETHEUS})


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"replicas": 3}, "replicas"),
        ({"image": ""}, "/image"),
        ({"broker": {"replicas": 4}}, "/broker/replicas"),
        ({"broker": {"storage": {"size": "20GB"}}}, "/broker/storage/size"),
        ({"broker": {"storage": {"directory": "../data"}}}, "/broker/storage/directory"),
        ({"broker": {"env": {"TQ_RETENTION__FINISHED_KEEP_MS": 86_400_000}}}, "TQ_RETENTION__FINISHED_KEEP_MS"),
        ({"broker": {"env": {"TQ_CLUSTER__BOOTSTRAP": "true"}}}, "tq-bootstrap"),
        ({"workers": {"mail": {"image": "shop"}}}, "'app'"),
        ({"workers": {"Mail": WORKER}}, "Mail"),
        ({"workers": {"tq": WORKER}}, "workers.tq"),
        ({"workers": {"mail": {**WORKER, "concurrency": 0}}}, "/workers/mail/concurrency"),
        ({"workers": {"mail": {**WORKER, "autoscaling": {"maxReplicas": 2}}}}, "queues"),
        (autoscaled(maxReplicas=2), "monitoring.prometheusUrl"),
        ({**autoscaled(minReplicas=3, maxReplicas=2), "monitoring": PROMETHEUS}, "minReplicas"),
        ({"backup": {"enabled": True}}, "backup.claim"),
        ({"backup": {"keep": 0}}, "/backup/keep"),
        ({"backup": {"schedule": "daily"}}, "/backup/schedule"),
        ({"monitoring": {"enabled": True, "job": "tq-workers"}}, "monitoring.job"),
    ],
)
def test_invalid_value_is_rejected(values: dict[str, Any], named: str) -> None:
    with pytest.raises(subprocess.CalledProcessError) as caught:
        render(values)
    assert named in caught.value.stderr


def test_pod_template_is_merged_into_each_workload() -> None:
    def override(container: str) -> dict[str, Any]:
        mount = {"name": container, "volumeMounts": [{"name": "extra", "mountPath": "/extra"}], "livenessProbe": None}
        volumes = [{"name": "extra", "emptyDir": {}}]
        spec = {"serviceAccountName": "own", "volumes": volumes, "containers": [mount]}
        return {"metadata": {"annotations": {"team": "web"}}, "spec": spec}

    values = {
        "broker": {"podTemplate": override("broker"), "http": {"enabled": True}},
        "updater": {"podTemplate": override("updater")},
        "workers": {"mail": {**WORKER, "podTemplate": override("worker")}},
        "backup": {"enabled": True, "claim": "backups", "podTemplate": override("backup")},
        "restore": True,
        "restorePodTemplate": override("restore"),
    }
    documents = render(values)
    for document in documents.values():
        kubernetes_validate.validate(document, "1.35", strict=True)
    workloads = [documents[name] for name in ("StatefulSet tq", "Deployment tq-updater", "Deployment mail")]
    workloads.append(documents["CronJob tq-backup"]["spec"]["jobTemplate"])
    for pod in [documents["Pod tq-restore"], *(workload["spec"]["template"] for workload in workloads)]:
        (container,) = pod["spec"]["containers"]
        volumes = [volume["name"] for volume in pod["spec"]["volumes"]]
        assert (pod["metadata"]["annotations"]["team"], pod["spec"]["serviceAccountName"]) == ("web", "own")
        assert volumes.index("extra") > 0
        assert [mount["name"] for mount in container["volumeMounts"]].index("extra") > 0
        assert "livenessProbe" not in container


def test_fallback_worker_receives_the_option() -> None:
    worker = {"image": "shop:1", "app": "shop", "fallback": True}
    (container,) = render({"workers": {"kept": worker}})["Deployment kept"]["spec"]["template"]["spec"]["containers"]
    assert container["args"][-1] == "--fallback"


def test_command_receives_the_workers_options() -> None:
    variable = {"name": "TQ_BROKERS", "valueFrom": {"secretKeyRef": {"name": "site", "key": "brokers"}}}
    template = {"spec": {"containers": [{"name": "worker", "env": [variable]}]}}
    worker = {"image": "site", "command": ["python", "manage.py", "tq_worker"], "podTemplate": template}
    (container,) = render({"workers": {"site": worker}})["Deployment site"]["spec"]["template"]["spec"]["containers"]
    assert container["command"] == worker["command"]
    assert container["args"] == ["--metrics=0.0.0.0:9191", "--concurrency=4", "--drain=25"]
    assert container["env"][0] == variable


@pytest.mark.parametrize("is_enabled", [True, False])
def test_chart_works_as_a_dependency(is_enabled: bool, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts" / "tq")
    dependency = {"name": "tq", "version": "*", "condition": "tq.enabled"}
    chart = {"apiVersion": "v2", "name": "site", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(chart))
    values = {**EVERY_VALUE, "enabled": is_enabled, "fullnameOverride": "jobs"}
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({"tq": values}))
    text = subprocess.run(["helm", "template", "site", tmp_path], capture_output=True, text=True, check=True).stdout
    expected = list(render(EVERY_VALUE, "jobs").values()) if is_enabled else []
    assert list(filter(None, yaml.safe_load_all(text))) == expected


def test_user_ids_can_be_left_to_the_platform() -> None:
    text = yaml.safe_dump_all(render({**EVERY_VALUE, "omitUserIds": True}).values())
    assert [name for name in ("runAsNonRoot", "runAsUser", "runAsGroup", "fsGroup") if name in text] == ["runAsNonRoot"]
