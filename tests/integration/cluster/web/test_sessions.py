"""A browser's session: how it ends, and that it works across web processes, nodes and an HTTPS proxy."""

import http.client
import ssl
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from cluster.tcp_proxy import TcpProxy
from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import eventually, find_free_ports, start_all
from tests.integration.cluster.web.browser import launch_browser
from tests.support.certificates import Signer
from tests.support.programs import program
from tq import Client
from tq.auth import api_keys, logins
from tq.system import RealClock, RealRandom

WAIT_MS = 60_000
SECRET = "the-secret-with-which-these-nodes-sign-logins"


class Cluster:
    """Nodes that require API keys, and one web process that has all their addresses."""

    def __init__(self, sandbox, size, route=None):
        self.key = api_keys.new(RealRandom())
        file = sandbox.folder / "admin.key"
        file.write_text(self.key.text)
        file.chmod(0o600)
        secret = sandbox.folder / "known.secret"
        secret.write_text(SECRET)
        secret.chmod(0o600)
        config = {"auth": {"required": True, "admin_key_file": str(file)}, "limits": {"disk_free_min_bytes": 0}}
        config["cluster"] = {"profile": "fast", "secret_file": str(secret)}
        self.nodes = sandbox.brokers(size, config, route)
        start_all(self.nodes)
        self.web = WebServer(sandbox, ",".join(node.address for node in self.nodes))
        self.web.start()

    def connect(self):
        return Client(self.web.brokers, api_key=self.key.text)

    def sign_in(self):
        response = self.web.request("POST", "//login", body=urlencode({"key": self.key.text}).encode())
        return response.headers["set-cookie"].partition(";")[0]


def is_signed_in(web, cookie):
    page, api = [web.request("GET", path, Cookie=cookie).status for path in ("//queues", "/queues")]
    return {(200, 200): True, (303, 401): False}.get((page, api))


@pytest.fixture(scope="module")
def cluster(shared_sandbox):
    return Cluster(shared_sandbox, 3)


@pytest.fixture(scope="module")
def browser():
    with launch_browser() as browser:
        yield browser


def test_signing_out_ends_the_session_on_every_node(cluster, sandbox):
    others = [WebServer(sandbox, node.address) for node in cluster.nodes[1:]]
    for web in others:
        web.start()
    cookie, bystander = cluster.sign_in(), cluster.sign_in()
    assert is_signed_in(others[0], cookie)  # Only this process has an open connection for the session.
    for _ in range(2):
        response = cluster.web.request("POST", "//logout", Cookie=cookie)
        assert (response.status, "Max-Age=0" in response.headers["set-cookie"]) == (303, True)
    for web in (cluster.web, *others):
        eventually("the cookie is rejected", lambda web=web: is_signed_in(web, cookie) is False, web.process)
        assert is_signed_in(web, bystander)


def test_open_page_returns_to_the_sign_in_form_when_its_session_expires(cluster, browser):
    with cluster.connect() as client:
        client.queues()
        cluster_id = bytes.fromhex(str(client.cluster_id).replace("-", ""))

    def sign(lifetime_ms):
        expires_ms = RealClock().wall_ms() + lifetime_ms
        return logins.new(cluster_id, cluster.key.id, expires_ms, SECRET.encode(), cluster.key.hash)

    def use(login):
        page.context.add_cookies([{"name": f"tq_{login.cluster}", "value": login.text, "url": site}])

    site, page = f"http://{cluster.web.address}", browser.new_page()
    use(sign(logins.LOGIN_MS))
    page.goto(f"{site}/queues/mail")
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    use(expired := sign(-1))
    page.wait_for_url("**/login?*", timeout=WAIT_MS)
    assert cluster.web.request("GET", "/queues", Authorization=f"Bearer {expired.text}").status == 401
    page.get_by_label("Key").fill(cluster.key.text)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url("**/queues/mail")
    page.close()


def test_session_and_forms_work_behind_an_https_proxy(cluster, browser, sandbox):
    folder, (port,) = sandbox.folder, find_free_ports(1)
    signer = Signer(folder)
    cert, key = signer.pair("localhost")
    paths = " ".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}} http {{ access_log off; {paths} server {{"
        f"listen 127.0.0.1:{port} ssl; ssl_certificate {cert}; ssl_certificate_key {key};"
        f"location / {{ proxy_pass http://{cluster.web.address}; }} }} }}"
    )
    nginx = sandbox.process("nginx", [program("nginx"), "-e", "stderr", "-c", f"{folder}/nginx.conf"])
    nginx.start()
    eventually("the proxy is serving", lambda: is_serving_https(port, signer.client()), nginx)

    page = browser.new_page(base_url=f"https://localhost:{port}", ignore_https_errors=True)
    page.goto("/queues/proxied")
    page.get_by_label("Key").fill(cluster.key.text)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url(f"https://localhost:{port}/queues/proxied")
    (cookie,) = page.context.cookies()
    assert cookie["secure"]
    page.get_by_role("button", name="Pause").click()
    expect(page.get_by_role("button", name="Resume")).to_be_visible(timeout=WAIT_MS)
    page.get_by_role("button", name="Sign out").click()
    page.wait_for_url(f"https://localhost:{port}/login")
    assert not page.context.cookies()
    page.close()


def is_serving_https(port: int, context: ssl.SSLContext) -> bool:
    connection = http.client.HTTPSConnection("localhost", port, context=context, timeout=30)
    try:
        connection.request("GET", "/login")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


def test_session_outlasts_a_node_and_signing_out_reports_a_lost_quorum(sandbox):
    cluster = Cluster(sandbox, 3)
    web, cookie = cluster.web, cluster.sign_in()
    answered_by = web.request("GET", "/cluster", Cookie=cookie).json["cluster"]["answered_by"]
    connected, second, _last = sorted(cluster.nodes, key=lambda node: node.name != answered_by)
    connected.kill()

    def submit():
        return web.request("POST", "/tasks", {"type": "t"}, Cookie=cookie).status == 201

    eventually("the web process uses another node", submit, web.process)
    assert is_signed_in(web, cookie)
    second.kill()
    connection = http.client.HTTPConnection(web.address, timeout=60)
    connection.request("POST", "/logout", headers={"Cookie": cookie})
    warning, deletion = connection.getresponse().headers.get_all("set-cookie")
    connection.close()
    assert (warning.startswith("tq_said=%21"), "Max-Age=0" in deletion) == (True, True)


def test_key_that_is_revoked_during_a_partition_changes_nothing(sandbox, browser):
    with TcpProxy() as proxy:
        cluster = Cluster(sandbox, 3, proxy.add)
        isolated, *others = cluster.nodes
        (web := WebServer(sandbox, isolated.address)).start()
        with Client([node.address for node in others], api_key=cluster.key.text) as admin:
            key, id = admin.create_key("ana", "operator").key, admin.submit("job").id
            page = browser.new_page()
            page.goto(f"http://{web.address}/tasks/{id}")
            page.fill("[name=key]", key)
            page.get_by_role("button", name="Sign in").click()
            expect(page.get_by_role("button", name="Cancel")).to_be_visible(timeout=WAIT_MS)
            proxy.isolate(isolated.name)
            admin.revoke_key("ana")
            expect(page.locator(".outage")).to_be_visible(timeout=WAIT_MS)
            expect(page.get_by_role("button", name="Cancel")).to_be_hidden()
            with ThreadPoolExecutor(1) as pool:
                cancelling = pool.submit(web.request, "POST", f"/tasks/{id}/cancel", Authorization=f"Bearer {key}")
                proxy.rejoin(isolated.name)
                assert cancelling.result().status in (401, 503)
            expect(page.locator(".said.bad")).to_contain_text("revoked", timeout=WAIT_MS)
            assert ("/login" in page.url, admin.get(id).state) == (True, "pending")
            page.close()
