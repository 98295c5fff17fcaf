"""A Kubernetes namespace and a working directory, in which a test follows docs/operations/kubernetes.md."""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

from tests.integration.upgrade.released import FOURTH
from tests.system.deploy.containers import ROOT, eventually
from tests.system.deploy.kubernetes.control_plane import ControlPlane
from tests.system.deploy.kubernetes.kubelet import Kubelet
from tests.system.deploy.kubernetes.sources import documented

WAIT_SECONDS_MAX = 300
UPGRADE = "helm upgrade tq deploy/helm/tq --values values.yaml"


class Installation:
    def __init__(self, plane: ControlPlane, namespace: str, folder: Path, *, simulated: bool) -> None:
        self.plane = plane
        self.folder = folder
        self._namespace = namespace
        self._values: dict[str, Any] = {}
        shutil.copytree(ROOT / "deploy", folder / "deploy")
        (folder / "image").mkdir()
        self.run(f"kubectl create namespace {namespace}")
        self.run(f"kubectl label namespace {namespace} pod-security.kubernetes.io/{{enforce,warn}}=restricted")
        self.run(f"kubectl config set-context --current --namespace={namespace}")
        self.run("kubectl wait serviceaccount/default --for=create --timeout=5m")
        self.kubelet = Kubelet(plane, namespace, folder, simulated=simulated)

    def close(self) -> None:
        self.kubelet.close()
        self.run(f"kubectl delete namespace {self._namespace} --wait=false")
        assert self.kubelet.error is None

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command. ``kubectl exec`` needs a real kubelet, so it is replaced with its effect."""
        if match := re.match(r"kubectl exec (?:--stdin )?(\S+) -- (.*)", command):
            command = f"{shlex.join(self.kubelet.pods[match[1]].exec_prefix())} {match[2]}"
        argv = [*self.plane.host.into, "env", f"--chdir={self.folder}", "bash", "-ec", command]
        return subprocess.run(
            argv,
            env=self.plane.environ,
            input="",
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS_MAX,
            check=False,
        )

    def run(self, script: str) -> str:
        """Run each line of a script. Every line must succeed without a warning from the pod security admission."""
        output = ""
        for command in script.splitlines():
            process = self.attempt(command)
            assert process.returncode == 0, f"{command}\n{process.stdout}{process.stderr}\n{self.logs()}"
            assert "PodSecurity" not in process.stderr
            output += process.stdout
        return output

    def follow(self, heading: str, *numbers: int) -> None:
        """Run a section's shell blocks, or add its YAML blocks to values.yaml. ``numbers`` selects the blocks."""
        blocks = documented(heading)
        for language, text in [blocks[number] for number in numbers] or blocks:
            if language == "yaml":
                self.set_values(yaml.safe_load(text))
            else:
                self.run(text)

    def set_values(self, values: dict[str, Any]) -> None:
        self._values = merged(self._values, values)
        (self.folder / "values.yaml").write_text(yaml.safe_dump(self._values))

    def upgrade(self, **values: Any) -> None:
        self.set_values(values)
        self.run(UPGRADE)

    def apply(self, image: str, *, old: bool = False) -> None:
        """Apply the plain manifests with this image. ``old`` selects those of 0.4.0."""
        for name in ("deploy/kubernetes/broker.yaml", "deploy/kubernetes/worker.yaml"):
            if old:
                text = subprocess.check_output(["git", "show", f"{FOURTH.commit}:{name}"], cwd=ROOT, text=True)
            else:
                text = (ROOT / name).read_text()
            text = re.sub(r'image: "?tq\b"?', f"image: {image}", text)
            # A shorter pause between pods keeps the tests fast. Those that use Helm have the full pause.
            (self.folder / name).write_text(re.sub(r"minReadySeconds: \d+", "minReadySeconds: 2", text))
            self.run(f"kubectl apply --filename {name}")

    def delete_pods(self, selection: str) -> None:
        # kubectl can mistake a recreated pod for the deleted one, and wait forever (kubernetes#135562).
        self.run(f"kubectl delete pod --wait=false {selection}")

    def tq(self, arguments: str) -> Any:
        """Run a CLI command in the first broker's pod, and return its parsed output."""
        return json.loads(self.run(f"kubectl exec tq-0 -- tq {arguments} --output=json"))

    def get(self, path: str, group: str = "api/v1") -> Any:
        status, body = self.plane.request("GET", f"/{group}/namespaces/{self._namespace}/{path}")
        assert status == 200, body
        return body

    def images(self, app: str = "tq", *, ready: bool = True) -> dict[str, str]:
        """Return the image of each pod of an app that is ready, or of each one that is not."""
        return {
            pod["metadata"]["name"]: pod["spec"]["containers"][0]["image"]
            for pod in self.get(f"pods?labelSelector=app%3D{app}")["items"]
            if "deletionTimestamp" not in pod["metadata"]
            and ready
            == any(c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", []))
        }

    def wait_for_brokers(self, image: str, count: int = 3) -> None:
        expected = {f"tq-{number}": image for number in range(count)}
        self.eventually(f"{count} brokers with the image {image} are ready", lambda: self.images() == expected)

    def wait_for_updater(self, outcome: str) -> None:
        """Wait until the only updater has logged an outcome, such as "waiting", for the current revision."""

        def has_reported() -> bool:
            brokers = self.get("statefulsets/tq", "apis/apps/v1")
            assert brokers["status"].get("observedGeneration") == brokers["metadata"]["generation"]
            updaters = [pod for name, pod in self.kubelet.pods.copy().items() if name.startswith("tq-updater")]
            assert len(updaters) == 1
            line = updaters[0].process.last_line()
            is_current = outcome == "blocked" or brokers["status"]["updateRevision"] in line
            return line.startswith(outcome) and is_current

        self.eventually(f"the updater is {outcome}", has_reported)

    def eventually(self, description: str, condition: Callable[[], bool]) -> None:
        def check() -> bool:
            if self.kubelet.error is not None:
                raise RuntimeError("the kubelet failed") from self.kubelet.error
            return condition()

        eventually(description, check, self.logs, WAIT_SECONDS_MAX)

    def logs(self) -> str:
        return "\n".join(pod.log() for pod in list(self.kubelet.pods.values()))


def merged(base: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    return base | {k: merged(base.get(k, {}), v) if isinstance(v, dict) else v for k, v in changes.items()}
