import itertools
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.system.deploy.kubernetes.control_plane import ControlPlane
from tests.system.deploy.kubernetes.installation import Installation
from tests.system.hosts.network import Network, skip_reason

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm", "prometheus", "curl")
NAMESPACES = (f"test-{number}" for number in itertools.count())


@pytest.fixture(scope="package", autouse=True)
def programs() -> None:
    if not os.environ.get("TQ_KUBERNETES"):
        pytest.skip("takes minutes: make kubernetes")
    missing = [name for name in PROGRAMS if shutil.which(name) is None]
    assert not missing, (
        f"{', '.join(missing)} must be on the PATH "
        "(conda-forge: etcd, kubernetes-server, kubernetes-client, kubernetes-helm; Debian: prometheus, curl)"
    )


@pytest.fixture(scope="package")
def plane(programs: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    assert skip_reason() is None, skip_reason()
    with Network(tmp_path_factory.mktemp("network")) as network, closing(ControlPlane(network)) as plane:
        yield plane


@pytest.fixture
def simulated(plane: ControlPlane, tmp_path: Path) -> Iterator[Installation]:
    """An empty namespace whose brokers and workers will be simulated."""
    with closing(Installation(plane, next(NAMESPACES), tmp_path, simulated=True)) as installation:
        yield installation


@pytest.fixture
def real(plane: ControlPlane, tmp_path: Path) -> Iterator[Installation]:
    """An empty namespace whose pods will all be real processes."""
    with closing(Installation(plane, next(NAMESPACES), tmp_path, simulated=False)) as installation:
        yield installation
