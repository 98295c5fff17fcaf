"""The alerts fire when they should, and every alert and dashboard query matches the metrics of a real cluster."""

import http
import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.cluster.processes import eventually
from tests.system.hosts.cluster import Cluster
from tests.system.hosts.network import Network, skip_reason
from tq import Client
from tq.contrib.outbox import create_tables

DEPLOY = Path(__file__).parents[3] / "deploy"
PANELS = json.loads((DEPLOY / "grafana" / "tq.json").read_text())["panels"]
QUERIES = {f"{panel['title']} {target['refId']}": target["expr"] for panel in PANELS for target in panel["targets"]}
RULES = [
    rule
    for group in yaml.safe_load((DEPLOY / "prometheus" / "rules.yml").read_text())["groups"]
    for rule in group["rules"]
]
VARIABLES = {"$job": "tq", "$workers": "tq-workers", "$queue": ".*", "$__rate_interval": "5m"}

pytestmark = pytest.mark.skipif(shutil.which("promtool") is None, reason="needs Prometheus (Debian: prometheus)")


@pytest.mark.parametrize(
    "command",
    [
        ("check", "config", "--syntax-only", str(DEPLOY / "prometheus" / "prometheus.yml")),
        ("test", "rules", str(Path(__file__).with_name("rules_test.yml"))),
    ],
    ids=" ".join,
)
def test_promtool_accepts_config_and_rules(command: tuple[str, ...]) -> None:
    process = subprocess.run(["promtool", *command], capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 0, process.stdout + process.stderr


def test_every_severity_is_one_that_the_manual_routes() -> None:
    assert {rule["labels"]["severity"] for rule in RULES} == {"page", "warning"}


def test_every_alert_has_a_rule_test() -> None:
    rule_tests = Path(__file__).with_name("rules_test.yml").read_text()
    assert [rule["alert"] for rule in RULES if rule["alert"] not in rule_tests] == []


class Prometheus:
    """Prometheus on its own host, with the shipped configuration but a scrape interval of one second."""

    def __init__(self, network: Network, folder: Path, keys: Path) -> None:
        settings = folder / "prometheus"
        shutil.copytree(DEPLOY / "prometheus", settings)
        config = settings / "prometheus.yml"
        config.write_text(config.read_text().replace("15s", "1s"))
        self._host = network.host("prometheus", {settings: "/etc/prometheus", keys: "/etc/tq"})
        options = ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/var/lib/tq-prometheus"]
        self.process = self._host.process("prometheus", ["prometheus", *options])
        self.process.start()

    def get(self, path: str, **parameters: str) -> Any:
        """Return the data of an API response, or an empty dict while Prometheus is starting."""
        return self._host.call(self._get, f"http://127.0.0.1:9090/api/v1/{path}?{urllib.parse.urlencode(parameters)}")

    def _get(self, url: str) -> Any:
        try:
            with urllib.request.urlopen(url, timeout=10) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            with error:
                if error.code == http.HTTPStatus.SERVICE_UNAVAILABLE:
                    return {}
                raise AssertionError(error.read().decode()) from error
        except urllib.error.URLError:
            return {}


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    """Return a Prometheus that scrapes three brokers and a worker, whose workload produces every kind of metric."""
    if reason := skip_reason():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("prometheus")
    with Network(folder) as network:
        outbox = f"sqlite:///{folder}/outbox.db"
        create_tables(outbox)
        cluster = Cluster(network, folder, worker_options=["--outbox", outbox])
        cluster.start()
        keys = folder / "keys"
        keys.mkdir()
        shutil.copy(cluster.admin_key, keys / "prometheus.key")
        shutil.copy(cluster.ca_file, keys)
        prometheus = Prometheus(network, folder, keys)

        def work(client: Client) -> None:
            client.set_limit("api", rate="5/s")
            client.set_cron("blocked", "* * * * * *", "nobody.does.it")
            pending = client.submit("nobody.does.it", b"")
            client.submit("echo", b"", delay=3_600)
            client.wait(client.submit("echo", b"").id)  # A rate needs a sample from before the second task.
            query = "sum(tq_workers) > 0 and sum(tq_raft_is_leader) > 0 and sum(tq_worker_attempts_total) > 0"
            query += " and count(tq_schedule_blocked_seconds) > 0"
            eventually(
                "Prometheus sees the leader and the worker",
                lambda: bool(prometheus.get("query", query=query).get("result")),
                prometheus.process,
            )
            client.wait(client.submit("echo", b"").id)
            client.cancel(pending.id)
            client.submit("nobody.does.it", b"")

        cluster.with_client(work)
        yield prometheus


@pytest.mark.parametrize("name", QUERIES)
def test_dashboard_query_returns_samples(prometheus: Prometheus, name: str) -> None:
    query = QUERIES[name]
    for variable, value in VARIABLES.items():
        query = query.replace(variable, value)
    samples: list[Any] = []

    def has_samples() -> bool:
        samples[:] = prometheus.get("query", query=query).get("result", [])
        return bool(samples) and "NaN" not in str(samples)

    eventually(query, has_samples, prometheus.process)


def test_stat_panels_query_only_the_present() -> None:
    """With a range query, such a panel would keep showing every series of the last hour, such as a lost leader."""
    targets = [target for panel in PANELS if panel["type"] == "stat" for target in panel["targets"]]
    assert {(target.get("instant"), target.get("range")) for target in targets} == {(True, False)}


def test_every_alert_metric_exists(prometheus: Prometheus) -> None:
    metrics = {name for rule in RULES for name in re.findall(r"\btq_\w+", rule["expr"])}
    # A sample of this metric would fire its alert. `test_task_findings.py` checks its name.
    assert metrics - set(prometheus.get("label/__name__/values")) == {"tq_tasks_paused_by_error"}


def test_healthy_cluster_fires_no_alert(prometheus: Prometheus) -> None:
    eventually("the rules were evaluated", lambda: bool(_rules(prometheus)), prometheus.process)
    assert {rule["name"]: rule["health"] for rule in _rules(prometheus)} == {rule["alert"]: "ok" for rule in RULES}
    assert [alert for alert in prometheus.get("alerts")["alerts"] if alert["state"] == "firing"] == []


def _rules(prometheus: Prometheus) -> list[Any]:
    groups = prometheus.get("rules").get("groups", [])
    return [rule for group in groups for rule in group["rules"] if rule["health"] != "unknown"]
