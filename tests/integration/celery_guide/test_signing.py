"""Security."""

import sys
from pathlib import Path

import trustme

from tests.integration.celery_guide.conftest import URL_VARIABLE, Backend, with_key
from tests.integration.cluster.processes import ROOT, eventually


def test_signed_messages(backend: Backend, tmp_path: Path) -> None:
    """Use separate processes, because message signing affects every app in a process."""
    issued = trustme.CA(key_type=trustme.KeyType.RSA).issue_cert("worker", key_type=trustme.KeyType.RSA)
    issued.private_key_pem.write_to_path(tmp_path / "worker.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "worker.pem")
    environ = {URL_VARIABLE: with_key(backend.url, "worker"), "GUIDE_FOLDER": str(tmp_path)}
    name = "tests.integration.celery_guide.signing"
    argv = [sys.executable, "-m", "celery", "-A", name, "worker", "-c", "1", "-l", "INFO"]
    worker = backend.sandbox.process(f"signing-{backend.name}", argv, [ROOT], environ)
    worker.start()
    eventually("the process is ready", lambda: " ready." in worker.log.read_text(), worker)
    environ[URL_VARIABLE] = with_key(backend.url, "app")
    caller = backend.sandbox.process(f"signed-{backend.name}", [sys.executable, "-m", name], [ROOT], environ)
    caller.start()
    assert caller.wait(60) == 0, caller.tail() + worker.tail()
    assert "the sum is 4" in caller.log.read_text()
    worker.kill_group()
