"""The two ways in which the stand-in kubelet runs a pod: as a real process, or as a simulated broker."""

import base64
import http.client
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.system.deploy.kubernetes.control_plane import PATH, PORT, ControlPlane
from tests.system.deploy.kubernetes.sources import image_default

MISSING_IMAGE, CRASHING_IMAGE = "missing", "crashing"
PROBES = ("startupProbe", "livenessProbe", "readinessProbe")


class MissingObject(Exception):
    """A pod cannot start yet, because a Secret, ConfigMap or claim that it needs does not exist."""


class SimulatedPod:
    """A pod without a process. ``is_down`` and ``has_quorum`` supply the conditions that a real broker depends on."""

    def __init__(self, pod: Any, is_down: Callable[[], bool], has_quorum: Callable[[], bool]) -> None:
        self._image = pod["spec"]["containers"][0]["image"]
        self._is_down = is_down
        self._has_quorum = has_quorum
        self._is_stopped = False

    def is_running(self) -> bool:
        return not (self._is_stopped or self._is_down() or self._image in (MISSING_IMAGE, CRASHING_IMAGE))

    def is_ready(self) -> bool:
        return self.is_running() and self._has_quorum()

    def phase(self) -> str:
        return "Pending" if self._image == MISSING_IMAGE else "Running"

    def terminate(self) -> None:
        self._is_stopped = True

    def close(self) -> None:
        pass

    def log(self) -> str:
        return ""


class ProcessPod:
    """A pod whose container is a process on its own host, with the pod's command, environment, volumes and probes.

    The directory ``folder / "image"`` stands for the working directory that the image would contain.
    """

    def __init__(self, plane: ControlPlane, pod: Any, folder: Path) -> None:
        self._plane = plane
        self._pod = pod
        self._folder = folder
        self._api = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        spec, self._name = pod["spec"], pod["metadata"]["name"]
        (self._container,) = spec["containers"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        mounts = {self._volume(volumes[m["name"]]): m["mountPath"] for m in self._container["volumeMounts"]}
        assert all(path.startswith(("/etc/", "/run/", "/var/")) for path in mounts.values()), "not private to a host"
        environ = self._environ()
        self.host = plane.network.host(
            f"{self._name}.{spec['subdomain']}" if "subdomain" in spec else self._name, mounts
        )
        self._prefix = ["env", "-i", f"--chdir={folder / 'image'}", *(f"{k}={v}" for k, v in environ.items())]
        if "command" in self._container:
            argv = self._container["command"] + self._container.get("args", [])
        else:
            argv = image_default("ENTRYPOINT") + self._container.get("args", image_default("CMD"))
        self.process = self.host.process(self._name, [*self._prefix, *(expand(word, environ) for word in argv)])
        self.process.start()
        self._is_terminating = False
        self._ready_until = 0.0

    def is_running(self) -> bool:
        return self.process.alive

    def is_ready(self) -> bool:
        """Run the probes. As in Kubernetes, a ready pod stays ready until ``failureThreshold`` periods have passed."""
        if not self.is_running():
            return False
        probes = [self._container[name] for name in PROBES if name in self._container]
        if all(self.status_of(probe["httpGet"]["port"], probe["httpGet"]["path"]) == 200 for probe in probes):
            tolerance = probes[-1]["periodSeconds"] * probes[-1]["failureThreshold"] if probes else 0
            self._ready_until = time.monotonic() + tolerance
            return True
        return time.monotonic() < self._ready_until

    def phase(self) -> str:
        if self.is_running() or self._pod["spec"]["restartPolicy"] == "Always":
            return "Running"
        return "Succeeded" if self.process.exit_code == 0 else "Failed"

    def terminate(self) -> None:
        if self.is_running() and not self._is_terminating:
            self.process.terminate()
        self._is_terminating = True

    def close(self) -> None:
        self._plane.network.remove(self.host)

    def log(self) -> str:
        return self.process.tail(15)

    def exec_prefix(self) -> list[str]:
        """Return the words that make a command run in this pod, like ``kubectl exec``."""
        return [*self.host.into, *self._prefix]

    def port(self, name: str) -> int:
        return next(port["containerPort"] for port in self._container["ports"] if port["name"] == name)

    def status_of(self, port: str, path: str) -> int | None:
        """Send a probe's request from outside the pod. Return the HTTP status, or None without a response."""

        def get() -> int | None:
            connection = http.client.HTTPConnection(self.host.address, self.port(port), timeout=5)
            try:
                connection.request("GET", path)
                return connection.getresponse().status
            except OSError, http.client.HTTPException:
                return None
            finally:
                connection.close()

        return self._plane.host.call(get)

    def _get(self, path: str, *, optional: bool = False) -> Any:
        status, body = self._plane.request("GET", f"{self._api}/{path}")
        assert status in (200, 404), body
        if status == 404 and not optional:
            raise MissingObject(path)
        return body

    def _environ(self) -> dict[str, str]:
        environ = {
            "PATH": PATH,
            "KUBERNETES_SERVICE_HOST": self._plane.host.address,
            "KUBERNETES_SERVICE_PORT": str(PORT),
        }
        for source in (entry["configMapRef"] for entry in self._container.get("envFrom", [])):
            environ |= self._get(f"configmaps/{source['name']}", optional=source.get("optional", False)).get("data", {})
        for variable in self._container.get("env", []):
            if "valueFrom" in variable:
                assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
            environ[variable["name"]] = expand(variable.get("value", self._name), environ)
        return environ

    def _volume(self, volume: Any) -> Path:
        """Return the directory with a volume's files. That of a claim lasts as long as the claim."""
        if claim := volume.get("persistentVolumeClaim"):
            folder = self._folder / self._get(f"persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"]
            (folder / "lost+found").mkdir(parents=True, exist_ok=True)
            return folder
        if source := volume.get("secret"):
            files = {k: base64.b64decode(v) for k, v in self._get(f"secrets/{source['secretName']}")["data"].items()}
            if "items" in source:
                files = {item["path"]: files[item["key"]] for item in source["items"]}
        elif source := volume.get("configMap"):
            files = {k: v.encode() for k, v in self._get(f"configmaps/{source['name']}")["data"].items()}
        else:
            source, files = volume["projected"], self._service_account_files()
        folder = self._folder / self._pod["metadata"]["uid"] / volume["name"]
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (folder / name).write_bytes(content)
            (folder / name).chmod(source["defaultMode"])
        return folder

    def _service_account_files(self) -> dict[str, bytes]:
        path = f"{self._api}/serviceaccounts/{self._pod['spec']['serviceAccountName']}/token"
        status, body = self._plane.request("POST", path, {"spec": {}})
        assert status == 201, body
        return {
            "token": body["status"]["token"].encode(),
            "ca.crt": self._plane.ca_file.read_bytes(),
            "namespace": self._pod["metadata"]["namespace"].encode(),
        }


def expand(text: str, environ: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: environ.get(match[1], match[0]), text)
