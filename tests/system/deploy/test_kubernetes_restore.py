"""Runs the plain restore steps from the Kubernetes guide, with a fake ``kubectl`` that runs pod commands locally."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

from tests.integration.cluster.processes import ROOT, Sandbox, tq
from tests.support.stored_tasks import iter_tasks, open_state
from tests.system.deploy.kubernetes.sources import documented
from tq import Client
from tq.raft.membership.bootstrap import Identity
from tq.system import RealDisk, RealRandom

KUBECTL = f"""#!{sys.executable}
import os, pathlib, subprocess, sys, yaml
here = pathlib.Path(__file__).parents[1]
verb, *rest = sys.argv[1:]
if verb == "apply":
    for document in yaml.safe_load_all(open(rest[1])):
        (here / f"{{document['kind']}}.yaml").write_text(yaml.safe_dump(document))
if verb == "exec" and "tq-restore" in rest:
    pod = yaml.safe_load((here / "Pod.yaml").read_text())["spec"]
    places = {{"/etc/tq": str(here / "cluster/tq-0.tq"), \
"/var/lib/tq": str(here / pod["volumes"][0]["persistentVolumeClaim"]["claimName"])}}
    def local(text):
        for there, place in places.items():
            text = text.replace(there, place)
        return text
    environ = {{one["name"]: local(one["value"]) for one in pod["containers"][0]["env"]}}
    command = [local(word) for word in rest[rest.index("--") + 1:]]
    assert command[0] == "tq"
    sys.exit(subprocess.run([sys.executable, "-m", *command], env={{**os.environ, **environ}}).returncode)
"""


def test_documented_steps_restore_the_backup(tmp_path: Path) -> None:
    with Sandbox() as sandbox:
        broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}})
        broker.start_ready()
        with Client(broker.address) as client:
            client.submit("t")
        assert tq("backup", str(tmp_path / "tq.backup"), brokers=broker.address).returncode == 0
    hosts = [word for name in ("tq-0.tq", "tq-1.tq", "tq-2.tq") for word in ("--host", name)]
    init = subprocess.run([sys.executable, "-m", "tq", "config", "init", "cluster", *hosts], cwd=tmp_path, check=False)
    assert init.returncode == 0
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy")
    kubectl = tmp_path / "bin" / "kubectl"
    kubectl.parent.mkdir()
    kubectl.write_text(KUBECTL)
    kubectl.chmod(0o755)
    disk = tmp_path / "data-tq-0"
    (disk / "data").mkdir(parents=True)
    (steps,) = [text for _language, text in documented("Restoring a backup") if "kubectl apply" in text]
    environ = {**os.environ, "PATH": f"{kubectl.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    process = subprocess.run(
        ["sh", "-ec", steps], cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120
    )
    assert process.returncode == 0, process.stderr

    (container,) = yaml.safe_load((tmp_path / "StatefulSet.yaml").read_text())["spec"]["template"]["spec"]["containers"]
    mounted_dir = next(variable["value"] for variable in container["env"] if variable["name"] == "TQ_NODE__DATA_DIR")
    data_dir = mounted_dir.replace("/var/lib/tq", str(disk))
    with open_state(data_dir) as txn:
        assert len(list(iter_tasks(txn, {}))) == 1
    names = ["tq-0.tq", "tq-1.tq", "tq-2.tq"]
    Identity(
        RealDisk(data_dir), RealRandom(), node_id="tq-0.tq", peers=names, has_journal=True
    )  # raises if the data belongs to another node
    assert not any((disk / "data").iterdir()), "the old data directory must not change"
