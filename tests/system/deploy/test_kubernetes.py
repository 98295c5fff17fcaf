"""The manifests are valid for an older and a newer Kubernetes version, and have the settings that a cluster needs."""

import re
import tomllib
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from cryptography import x509

from tests.system.deploy.kubernetes.manifests import CHART, FILES, MANIFESTS, ROOT, header
from tests.system.deploy.kubernetes.sources import documented
from tests.unit.cli.fake import FakeClient, run
from tq import limits
from tq.config import PeerEntry, load

DOCUMENTS = {
    f"{document['kind']} {document['metadata']['name']}": document
    for file in sorted(MANIFESTS.glob("*.yaml"))
    for document in yaml.safe_load_all(file.read_text())
}
COMMANDS = [line for language, script in documented("Installation") if language == "sh" for line in script.splitlines()]


@pytest.mark.parametrize("name", FILES)
def test_manifest_is_generated_from_the_current_chart(name: str) -> None:
    *comment, body = (MANIFESTS / name).read_text().split("\n", 3)
    assert comment == header(name, body).splitlines(), "run `make manifests`"


def test_chart_has_the_version_of_tq() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert chart["version"] == chart["appVersion"] == project["version"]


@pytest.mark.parametrize("version", ["1.29", "1.35"])
@pytest.mark.parametrize("name", DOCUMENTS)
def test_manifest_is_valid(name: str, version: str) -> None:
    kubernetes_validate.validate(DOCUMENTS[name], version, strict=True)


def test_pods_resolve_each_other_before_they_are_ready() -> None:
    brokers, service = DOCUMENTS["StatefulSet tq"]["spec"], DOCUMENTS["Service tq"]["spec"]
    assert brokers["podManagementPolicy"] == "Parallel"
    assert brokers["serviceName"] == "tq"
    assert service["clusterIP"] == "None"
    assert service["publishNotReadyAddresses"] is True


def test_disruption_budget_and_grace_period() -> None:
    assert DOCUMENTS["PodDisruptionBudget tq"]["spec"]["maxUnavailable"] == 1
    brokers = DOCUMENTS["StatefulSet tq"]["spec"]["template"]["spec"]
    assert brokers["terminationGracePeriodSeconds"] * 1_000 > 2 * limits.GRACEFUL_STOP_MS


def test_no_two_brokers_share_a_machine() -> None:
    template = DOCUMENTS["StatefulSet tq"]["spec"]["template"]
    (rule,) = template["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["topologyKey"] == "kubernetes.io/hostname"
    assert rule["labelSelector"]["matchLabels"] == template["metadata"]["labels"]


def test_brokers_may_bootstrap_only_during_the_documented_first_start(tmp_path: Path) -> None:
    (broker,) = DOCUMENTS["StatefulSet tq"]["spec"]["template"]["spec"]["containers"]
    maps = {"tq": DOCUMENTS["ConfigMap tq"]["data"]}
    (file := tmp_path / "broker.toml").write_text('[cluster]\nbootstrap = "true"\n')

    def bootstrap() -> str:
        environ: dict[str, str] = {}
        for source in (entry["configMapRef"] for entry in broker["envFrom"]):
            environ |= maps.get(source["name"], {}) if source.get("optional") else maps[source["name"]]
        return load(file, environ).config.cluster.bootstrap

    at_installation = []
    for command in COMMANDS:
        match command.split():
            case ["kubectl", "create", "configmap", name, "--from-literal", literal]:
                maps[name] = dict([literal.split("=")])
            case ["kubectl", "delete", "configmap", name]:
                del maps[name]
            case ["helm", "install", *_]:
                at_installation.append(bootstrap())
    assert at_installation == ["true"]
    assert bootstrap() == "false"


def test_liveness_probe_does_not_depend_on_leader() -> None:
    (broker,) = DOCUMENTS["StatefulSet tq"]["spec"]["template"]["spec"]["containers"]
    assert broker["livenessProbe"]["httpGet"]["path"] == "/health/live"
    assert broker["readinessProbe"]["httpGet"]["path"] == "/health/ready"


def test_secrets_are_files() -> None:
    assert not [name for name in DOCUMENTS if name.startswith("Secret ")]
    for name, document in DOCUMENTS.items():
        assert "secretKeyRef" not in str(document), name


def containers() -> list[Any]:
    workloads = [document for document in DOCUMENTS.values() if "template" in document.get("spec", {})]
    return [entry for document in workloads for entry in document["spec"]["template"]["spec"]["containers"]]


def test_containers_are_unprivileged() -> None:
    for container in containers():
        assert container["securityContext"]["allowPrivilegeEscalation"] is False
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_additional_pod_joins_under_its_own_name(tmp_path: Path) -> None:
    """Every pod mounts the first pod's files, created by the documented command."""
    (line,) = re.findall(r"tq config init cluster (.*)", "\n".join(COMMANDS))
    options = [
        option.replace(braces, str(number))
        for option, braces, first, last in re.findall(r"(\S+({(\d)\.\.(\d)})\S+)", line)
        for number in range(int(first), int(last) + 1)
    ]
    assert run(FakeClient(), "config", "init", str(tmp_path), *options).exit_code == 0
    (broker,) = DOCUMENTS["StatefulSet tq"]["spec"]["template"]["spec"]["containers"]
    environ = {entry["name"]: entry.get("value", "").replace("$(POD)", "tq-6") for entry in broker["env"]}
    config = load(tmp_path / "tq-0.tq" / "broker.toml", environ).config
    assert config.cluster.join == "true"
    assert config.peer_entry == PeerEntry("tq-6.tq", "tq-6.tq:7380", "tq-6.tq:7379")
    certificate = x509.load_pem_x509_certificate(Path(config.tls.cert_file).read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {f"tq-{number}.tq" for number in range(7)} <= set(names.get_values_for_type(x509.DNSName))
