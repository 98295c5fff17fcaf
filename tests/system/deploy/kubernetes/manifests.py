"""Generates the manifests in deploy/kubernetes/ from the Helm chart. Run it with ``make manifests``."""

import hashlib
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[4]
CHART = ROOT / "deploy" / "helm" / "tq"
MANIFESTS = ROOT / "deploy" / "kubernetes"
# Each file's purpose, templates and values.
FILES = {
    "broker.yaml": ("Three brokers, and the updater that replaces their pods.", ["broker", "updater"], []),
    "worker.yaml": (
        "The workers for one app.",
        ["workers"],
        ["workers.shop-worker.image=shop", "workers.shop-worker.app=shop.tasks:app"],
    ),
    "restore.yaml": (
        "A pod for running `tq restore` on the volume of tq-0 while all brokers are stopped.",
        ["restore"],
        ["restore=true", "broker.storage.directory=restored"],
    ),
}


def render(values: dict[str, Any], release: str = "tq") -> dict[str, Any]:
    """Return the chart's resources by kind and name. Raises ``CalledProcessError`` if Helm rejects the values."""
    command = ["helm", "template", release, str(CHART), "--values=-"]
    text = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=True).stdout
    return {f"{one['kind']} {one['metadata']['name']}": one for one in yaml.safe_load_all(text) if one}


def generate(name: str) -> str:
    _purpose, templates, values = FILES[name]
    options = [f"--show-only=templates/{template}.yaml" for template in templates] + [f"--set={v}" for v in values]
    text = subprocess.run(
        ["helm", "template", "tq", CHART, *options], stdout=subprocess.PIPE, text=True, check=True
    ).stdout
    body = re.sub(r"^# Source: .*\n", "", text, flags=re.MULTILINE)
    body = re.sub(r"\n+---\n", "\n---\n", body).strip() + "\n"
    return header(name, body) + body


def header(name: str, body: str) -> str:
    """Return a file's opening comment. Its checksum lets a test detect an outdated file without running Helm."""
    sources = sorted(path for path in CHART.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    checksum = hashlib.sha256(b"".join([*(path.read_bytes() for path in sources), body.encode()])).hexdigest()[:16]
    return (
        f"# {FILES[name][0]}\n"
        "# Replace each `image` with your own, and follow docs/operations/kubernetes.md.\n"
        f"# Generated from deploy/helm/tq by `make manifests` (checksum {checksum}).\n"
    )


if __name__ == "__main__":
    for file in FILES:
        (MANIFESTS / file).write_text(generate(file))
