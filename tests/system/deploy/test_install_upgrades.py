"""deploy/install.sh takes over a manual installation of 0.15.0, and a failed upgrade leaves a node that starts."""

from collections.abc import Iterator

import pytest

from tests.system.deploy.containers import skip_reason
from tests.system.deploy.machines import ADMIN, HOSTS, Machines, blocks, machines
from tq.version import VERSION

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]

PREVIOUS_VERSION = "0.15.0"
UPGRADE = "deploy/install.sh upgrade broker1"
# No index has this package, and its source is deleted.
INSTALL_APPLICATION = """
cd $(mktemp -d); mkdir shop
echo 'import sys, tq.samples; main = lambda: print(sys.prefix)' > shop/__init__.py
echo 'build-system = {requires = ["hatchling"], build-backend = "hatchling.build"}
project = {name = "shop", version = "1", dependencies = ["tq"], scripts = {shop = "shop:main"}}' > pyproject.toml
/opt/tq/bin/pip install --quiet .; rm -r $PWD
"""
# Kills the installation once pip has removed the old version from the copied environment.
KILL_PIP = f"""
setsid {UPGRADE} &
package='/opt/tq-environments/*/lib/*/site-packages/~q'
until compgen -G "$package"; do kill -0 $!; sleep 0.02; done
kill -KILL -- -$!; flock /run/tq-install/lock true
"""


@pytest.fixture(scope="module")
def installed() -> Iterator[Machines]:
    with machines(*HOSTS) as three:
        three.run(f"git checkout --quiet previous\n{blocks('Manual installation')[0][1]}git checkout --quiet -")
        three.run(f"{INSTALL_APPLICATION}cp -a /opt/tq /srv/manual")
        yield three


@pytest.fixture
def node(installed: Machines) -> Machines:
    """Return machines of which the first runs a broker and a worker of 0.15.0."""
    installed.exports = ""
    installed.wipe(*HOSTS)
    installed.run("""
        rm -rf /opt/tq /opt/tq-environments ~/cluster; cp -a /srv/manual /opt/tq
        install -D deploy/config/one.toml /etc/tq/broker.toml; chown -R tq: /etc/tq
        install -d -o tq /var/lib/tq; touch /var/lib/tq/new-cluster
        systemctl enable --now tq-broker tq-worker@tq.samples
        tq submit --type kept
    """)
    return installed


def assert_runs(node: Machines, version: str) -> None:
    assert node.run("tq submit --type echo --payload hello --wait") == "hello"
    assert {running for running, _revision in node.read_builds()} == {version}
    assert "kept" in node.run("tq list")
    assert node.run("/opt/tq/bin/shop") == node.run("realpath /opt/tq")


def test_upgrade_and_downgrade_keep_data_packages_and_running_programs(node: Machines) -> None:
    node.run(UPGRADE)
    assert_runs(node, VERSION)
    environment = node.run("realpath /opt/tq").strip()
    node.run("systemd-run --unit=tq-other /opt/tq/bin/tq worker tq.samples")
    node.run(f"{UPGRADE} previous")
    assert_runs(node, PREVIOUS_VERSION)
    assert environment in node.run(f"cat /proc/{node.show('MainPID', 'tq-other')}/cmdline")
    assert VERSION in node.run(f"{environment}/bin/tq --version")


def test_node_grows_to_three_after_its_upgrade(node: Machines) -> None:
    node.follow("Rolling upgrades")
    node.run(ADMIN)
    node.follow("From one node to three", "membership")
    node.eventually("the cluster tolerates a node failure", lambda: "tolerates 1 node failure" in node.status())
    assert_runs(node, VERSION)


def test_killed_pip_leaves_the_old_version(node: Machines) -> None:
    node.run(f"{KILL_PIP}systemctl restart 'tq-*'")
    assert_runs(node, PREVIOUS_VERSION)
    node.run(UPGRADE)
    assert_runs(node, VERSION)
    assert len(node.run("ls --ignore='*.old' /opt/tq-environments").split()) == 1


def test_repeat_completes_an_upgrade_that_was_killed_after_the_switch(node: Machines) -> None:
    old_broker = node.show("MainPID")
    node.interrupt(UPGRADE, "systemctl", "try-restart*")
    assert (node.show("MainPID"), node.show("ActiveState")) == (old_broker, "active")
    node.run("systemctl restart 'tq-*'")
    assert_runs(node, VERSION)
    node.run(f"{UPGRADE}; test -L /opt/tq; systemctl restart 'tq-*'")
    assert_runs(node, VERSION)


REJECTIONS = {
    "configuration": (f"echo 'unknown = 1' >> /etc/tq/broker.toml; {UPGRADE}", "rejects /etc/tq/broker.toml"),
    "dependency": (f"sed -i 's/: tq$/: tq<0.16/' /opt/tq/lib/*/*/shop-*/METADATA; {UPGRADE}", "conflicts with"),
    "data": (f"install -d -o tq /opt/tq/data; {UPGRADE}", "Move any data"),
    "lock": (f"mkdir /run/tq-install; flock /run/tq-install/lock {UPGRADE}", "another installation"),
}


@pytest.mark.parametrize(("command", "reason"), REJECTIONS.values(), ids=REJECTIONS)
def test_rejected_upgrade_changes_nothing(node: Machines, command: str, reason: str) -> None:
    before = node.show("MainPID"), node.run("realpath /opt/tq/bin/tq; tq --version")
    assert reason in node.fail(command)
    assert (node.show("MainPID"), node.run("realpath /opt/tq/bin/tq; tq --version")) == before


@pytest.mark.parametrize(("command", "state"), [("disable --now", "disabled"), ("stop", "enabled")])
def test_upgrade_never_starts_a_retired_broker(node: Machines, command: str, state: str) -> None:
    node.run(f"systemctl {command} tq-broker; {UPGRADE}")
    assert VERSION in node.run("tq --version")
    assert (node.show("ActiveState"), node.show("UnitFileState")) == ("inactive", state)
