"""Each way in which a network stops a request has its own remedy. The real SDKs talk to servers on loopback."""

import json
import socket
import ssl
import time
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest
import urllib3.connection
from cryptography import x509
from google.auth.exceptions import RefreshError

from emulation.internet import HttpResponse, internet
from fedbucket.local.emulators.hosts.ports import free_port
from fedbucket.protocol.errors import AccessDenied, StoreError, StoreUnavailable
from fedbucket.protocol.probing import ProbeResponder
from fedbucket.protocol.stores import open_store, retries

URLS = ["gs://bucket", "az://account/bucket", "s3://bucket"]
HTML = {"Content-Type": "text/html"}


@contextmanager
def answering(status, headers=HTML, body=b"<html>Blocked</html>"):
    """Yield the URL of a local server that gives this response to every request."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            if status != 204:
                self.send_header("Content-Length", len(body))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

        def do_PUT(self):
            self.rfile.read(int(self.headers.get("Content-Length") or 0))
            self.do_GET()

        do_CONNECT = do_HEAD = do_POST = do_DELETE = do_PUT  # noqa: N815

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.fixture
def connect(monkeypatch):
    """Return a function that opens a store at a given endpoint, optionally through a proxy, and without retries."""
    monkeypatch.setattr(retries, "PAUSES", ())

    def open_at(url, endpoint, proxy=""):
        variables = {
            "STORAGE_EMULATOR_HOST": endpoint,
            "AZURE_STORAGE_CONNECTION_STRING": f"AccountName=account;AccountKey=a2V5;BlobEndpoint={endpoint}/account;",
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "key",
            "https_proxy": proxy,
            **dict.fromkeys(("http_proxy", "no_proxy", "NO_PROXY"), ""),
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return open_store(url)

    return open_at


def read_error(store):
    with pytest.raises(StoreUnavailable) as caught:
        list(store.list(""))
    return str(caught.value)


@pytest.mark.parametrize("url", URLS)
@pytest.mark.parametrize(("status", "cause"), [(407, "requires a login"), (403, "blocked"), (502, "cannot reach")])
def test_a_proxys_refusal_is_named_without_its_password(connect, url, status, cause):
    with answering(status) as proxy:
        error = read_error(connect(url, f"https://localhost:{free_port()}", proxy.replace("//", "//user:hunter2@")))
    assert cause in error
    assert "hunter2" not in error


@pytest.mark.parametrize("url", URLS)
def test_a_closed_port_a_dead_proxy_and_an_unknown_host_differ(connect, url, monkeypatch):
    closed = f"localhost:{free_port()}"
    assert "no connection was accepted" in read_error(connect(url, f"https://{closed}"))
    assert "proxy is unreachable" in read_error(connect(url, f"https://{closed}", f"http://{closed}"))

    def resolve_nothing(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    monkeypatch.setattr(socket, "getaddrinfo", resolve_nothing)
    assert "DNS" in read_error(connect(url, f"https://{closed}"))


@pytest.mark.parametrize("url", URLS)
def test_tls_inspection_names_the_variable_that_fixes_it(connect, url, tmp_path, monkeypatch):
    endpoint = f"https://localhost:{free_port()}"
    with internet({"localhost": lambda _: HttpResponse(403)}, tmp_path) as variables:
        assert "REQUESTS_CA_BUNDLE" in read_error(connect(url, endpoint, variables["https_proxy"]))
        # Once the proxy's certificate is trusted, the request reaches the fake store, which answers with 403.
        for name in ("REQUESTS_CA_BUNDLE", "AWS_CA_BUNDLE"):
            monkeypatch.setenv(name, variables["REQUESTS_CA_BUNDLE"])
        with pytest.raises(AccessDenied):
            list(connect(url, endpoint, variables["https_proxy"]).list(""))


@pytest.mark.parametrize("url", URLS)
def test_a_filters_page_is_not_taken_for_the_stores_own_denial(connect, url):
    with answering(403) as endpoint:
        assert "web filter" in read_error(connect(url, endpoint))
    # This header shows that the response comes from a store, and not from a web filter.
    with answering(403, HTML | {"X-GUploader-UploadID": "1"}) as endpoint, pytest.raises(AccessDenied):
        list(connect(url, endpoint).list(""))


@pytest.mark.lengthy
@pytest.mark.parametrize("url", URLS)
@pytest.mark.parametrize(("status", "headers"), [(200, HTML), (302, HTML | {"Location": "/blocked"})])
def test_filter_page_never_counts_as_success(connect, url, status, headers):
    with answering(status, headers) as endpoint:
        store = connect(url, endpoint)
        assert "web filter" in read_error(store)
        requests = (
            lambda: store.create("key", b"x"),
            lambda: store.stat("key"),
            lambda: store.read_into("key", 0, memoryview(bytearray(4))),
            lambda: store.remove("key"),
        )
        for request in requests:
            with pytest.raises(StoreUnavailable, match="web filter"):
                request()


@pytest.mark.parametrize("status", [200, 204])
def test_empty_response_is_not_a_filter_page(connect, status):
    with answering(status, body=b"") as endpoint:
        assert connect("s3://bucket", endpoint).remove("key") is None


def test_service_perimeter_error_includes_its_identifier(connect):
    error = {"code": 403, "message": "Prohibited. vpcServiceControlsUniqueIdentifier: Ab_1-x"}
    with answering(403, {"Content-Type": "application/json"}, json.dumps({"error": error}).encode()) as endpoint:
        message = read_error(connect("gs://bucket", endpoint))
    assert "perimeter refused the request (unique identifier Ab_1-x)" in message


def test_doctor_reports_a_storage_firewall(connect, tmp_path):
    with answering(403, {"x-ms-error-code": "AuthorizationFailure"}, b"") as endpoint:
        store = connect("az://account/bucket", endpoint)
        no_further_checks = list  # a callback that returns an empty list
        responder = ProbeResponder(store, no_further_checks, no_further_checks, tmp_path, time.time)
        _identity, finding = responder.examine("a")
    # `sound` is whether the check passed, `came` is the observation, and `todo` is the remedy.
    assert finding.sound is False
    assert "network rules" in finding.came
    assert "network" in finding.todo


@pytest.mark.parametrize(
    ("url", "code", "hours"),
    [
        ("s3://bucket", "RequestTimeTooSkewed", 2),
        ("az://account/bucket", "AuthenticationFailed", 2),
        ("az://account/bucket", "AuthenticationFailed", -2),
        ("az://account/bucket", "AuthenticationFailed", 0),
    ],
)
def test_a_refusal_names_the_clock_only_if_it_is_wrong(connect, monkeypatch, url, code, hours):
    # The server's clock is `hours` ahead of this machine's clock.
    date = formatdate(time.time() + 3600 * hours, usegmt=True)
    monkeypatch.setattr(BaseHTTPRequestHandler, "date_time_string", lambda _: date)
    headers = {"Content-Type": "application/xml", "x-ms-error-code": code}
    body = f"<Error><Code>{code}</Code><Message>Refused.</Message></Error>"
    with answering(403, headers, body.encode()) as endpoint:
        store = connect(url, endpoint)
        for request in (store.stat, store.read, lambda key: store.create(key, b"")):
            with pytest.raises(StoreError, match="clock" if hours else "permissions"):
                request("a")


@pytest.mark.parametrize(
    ("description", "cause"),
    [("Invalid JWT: Check your 'iat' and 'exp' values.", "clock"), ("Token has been expired or revoked.", "login")],
)
def test_invalid_grant_names_the_clock_or_the_login(connect, monkeypatch, description, cause):
    def refuse(*_):
        raise RefreshError(f"invalid_grant: {description}")

    store = connect("gs://bucket", f"http://127.0.0.1:{free_port()}")
    monkeypatch.setattr(store, "_head", refuse)
    with pytest.raises(StoreError, match=cause):
        store.stat("a")


@pytest.mark.parametrize("is_strict", [True, False], ids=["strict", "lenient"])
def test_a_nonconforming_root_is_named_as_the_cause(connect, is_strict, tmp_path, monkeypatch):
    add_extension = x509.CertificateBuilder.add_extension
    create_context = urllib3.connection.create_urllib3_context

    def add_as_not_critical(builder, extension, critical):
        return add_extension(builder, extension, critical=False)

    def create_with_flags(**options):
        context = create_context(**options)
        context.verify_flags = ssl.VERIFY_X509_STRICT if is_strict else ssl.VERIFY_DEFAULT
        return context

    monkeypatch.setattr(x509.CertificateBuilder, "add_extension", add_as_not_critical)
    monkeypatch.setattr(urllib3.connection, "create_urllib3_context", create_with_flags)
    with internet({"localhost": lambda _: HttpResponse(403)}, tmp_path) as variables:
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", variables["REQUESTS_CA_BUNDLE"])
        store = connect("gs://bucket", f"https://localhost:{free_port()}", variables["https_proxy"])
        if is_strict:
            assert "RFC 5280" in read_error(store)
        else:
            with pytest.raises(AccessDenied):  # the request has reached the store
                list(store.list(""))
