"""Real clients, and a browser on another origin, call the tutorial's service."""

import json
import shutil
import subprocess
import threading
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest

from tests.support.browser import running_browser
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.raw_http import curl
from tests.support.reservations import Service, blocks

ECHO = """

@app.post("/echo")
async def echo(request: Request) -> str:
    return (await request.body()).decode()
"""
JAVA = """
import module java.base;
import module java.net.http;

void main(String[] arguments) throws Exception {
    var store = KeyStore.getInstance("PKCS12");
    store.load(null, null);
    var certificates = CertificateFactory.getInstance("X.509");
    store.setCertificateEntry("pyraft", certificates.generateCertificate(new FileInputStream("ca.pem")));
    var trust = TrustManagerFactory.getInstance("PKIX");
    trust.init(store);
    var tls = SSLContext.getInstance("TLS");
    tls.init(null, trust.getTrustManagers(), null);
    try (var client = HttpClient.newBuilder().sslContext(tls).build()) {
        for (var path : List.of("/echo", "/seats/java/hold?owner=ann")) {
            var request = HttpRequest.newBuilder(URI.create(arguments[0] + path))
                .headers("Authorization", arguments[1], "Idempotency-Key", "java")
                .POST(HttpRequest.BodyPublishers.ofString("note"));
            IO.println(client.send(request.build(), HttpResponse.BodyHandlers.ofString()).body());
        }
    }
}
"""
WITH_TOKENS = "frontend = Frontend(raft, app, callers=callers, operators=operators)"


def start(home, uses_tls=False, frontend=WITH_TOKENS):
    """Return one secured member, which ``frontend`` serves, with a further route that echoes its body."""
    service = Service(home, ["n1"]).secure()
    if not uses_tls:
        service.env["LISTEN"], service.host, service.tls = "http://127.0.0.1", "127.0.0.1", None
    service.url = f"http{'s' * uses_tls}://{service.host}:{service.ports['n1']}"
    code = (home / "service.py").read_text()
    assert WITH_TOKENS in code
    (home / "service.py").write_text(code.replace(WITH_TOKENS, frontend))
    (home / "routes.py").write_text((home / "routes.py").read_text() + ECHO)
    try:
        service.start("n1")
    except BaseException:
        service.close()
        raise
    return closing(service)


def with_curl(service):
    token = f"Authorization: {service.headers['Authorization']}"
    options = "--http2", "--noproxy", "*", "--cacert", service.home / "ca.pem", "-H", token, "-d", "note"
    paths = "/echo", "/seats/curl/hold?owner=ann"
    return [curl(*options, "-H", "Idempotency-Key: curl", service.url + path) for path in paths]


def with_httpx(service):
    headers = service.headers | {"Idempotency-Key": "httpx"}
    with httpx2.Client(
        headers=headers, verify=service.tls or True, timeout=WAIT_TIMEOUT, trust_env=False
    ) as client:
        paths = "/echo", "/seats/httpx/hold?owner=ann"
        return [client.post(service.url + path, content=iter([b"no", b"te"])).text for path in paths]


def with_java(service):
    if shutil.which("javac") is None:
        pytest.skip("needs a JDK")
    (service.home / "Caller.java").write_text(JAVA)
    command = ["java", "Caller.java", service.url, service.headers["Authorization"]]
    return subprocess.check_output(command, cwd=service.home, timeout=2 * WAIT_TIMEOUT).splitlines()


@pytest.fixture(scope="module", params=["http", "https"])
def service(request, tmp_path_factory):
    with start(tmp_path_factory.mktemp("clients") / "service", request.param == "https") as service:
        yield service


@pytest.mark.nightly
@pytest.mark.parametrize("call", [with_curl, with_httpx, with_java])
def test_a_client_holds_a_seat_and_its_body_arrives(service, call):
    """Without TLS, curl and Java offer an upgrade to HTTP/2."""
    echoed, held = map(json.loads, call(service))
    assert (echoed, held["state"], held["owner"]) == ("note", "held", "ann")


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    """The origins of a site's own page and of another site's page."""
    home = tmp_path_factory.mktemp("pages")
    (home / "index.html").write_text("<body>a page</body>")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=home)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield [f"http://{host}:{server.server_port}" for host in ("127.0.0.1", "localhost")]
        server.shutdown()


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with running_browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


def visit(browser, origin):
    browser.open(origin)
    browser.wait_for("a page")


def post(browser, url, **headers):
    """Return the status that the open page sees, or "hidden" if the browser withholds the response."""
    options = json.dumps({"method": "POST", "credentials": "include", "headers": headers})
    return browser.look(f"fetch({json.dumps(url)}, {options}).then(each => each.status, () => 'hidden')")


@pytest.mark.nightly
def test_a_page_of_a_listed_origin_writes_with_a_token_and_reads_the_errors(tmp_path, browser, pages):
    own, other = pages
    with start(tmp_path / "service", frontend=f"{WITH_TOKENS[:-1]}, origins=[{own!r}])") as service:
        hold = partial(post, browser, f"{service.url}/seats/a1/hold?owner=ann", **{"Idempotency-Key": "k1"})
        visit(browser, other)
        assert hold(**service.headers) == "hidden"
        assert service.send("n1", "/seats/a1")[1]["state"] == "free"

        visit(browser, own)
        assert [hold(**service.headers), hold(), hold(Padding="y" * 90_000)] == [200, 401, 431]
        assert hold(**service.headers, **{"Idempotency-Key": "k" * 65}) == 422


@pytest.mark.nightly
def test_a_site_with_cookies_refuses_the_form_of_another_site(tmp_path, browser, pages):
    (line,), (own, other) = blocks("run-it-in-production", "python"), pages
    with start(tmp_path / "service", frontend=line.strip().replace("https://shop.example", own)) as service:
        form = f"<form method=post action={service.url}/echo><input name=seat value=a1></form>"
        for origin, text in (own, "seat=a1"), (other, "may not send this request"):
            visit(browser, origin)
            browser.look(f"document.body.innerHTML = {json.dumps(form)}; document.forms[0].submit()")
            browser.wait_for(text)

        visit(browser, own)
        assert post(browser, f"{service.url}/seats/a1/hold?owner=ann", **{"Idempotency-Key": "k1"}) == 200
