"""An emulated internet: a proxy on the loopback interface, where a test's handlers answer for real host names.

The code under test is unchanged. The SDKs find the proxy and its certificate authority through the standard environment
variables.
"""

from __future__ import annotations

import datetime
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import parse_qsl, urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


@dataclass(frozen=True)
class HttpRequest:
    """An HTTP request. `target` is its path with its query."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def path(self) -> str:
        return urlsplit(self.target).path

    @property
    def query(self) -> dict[str, str]:
        return dict(parse_qsl(urlsplit(self.target).query))

    @property
    def form(self) -> dict[str, str]:
        return dict(parse_qsl(self.body.decode()))


@dataclass(frozen=True)
class HttpResponse:
    """An HTTP response."""

    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()


Site = Callable[[HttpRequest], HttpResponse]
"""The handler of one host name: a web site, not a site of a study."""


def _unknown_host(_: HttpRequest) -> HttpResponse:
    return HttpResponse(502)


@contextmanager
def internet(sites: Mapping[str, Site], folder: Path) -> Iterator[Mapping[str, str]]:
    """Serve `sites` by host name, over HTTP and HTTPS; yield the environment variables that select the proxy."""
    authority, context = _certificates(list(sites), folder)
    # The server creates one handler per connection, so the settings are passed as attributes of a subclass.
    handler = type("Handler", (_Proxy,), {"sites": sites, "context": context})
    server = _Server(("127.0.0.1", 0), handler)
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    url = f"http://127.0.0.1:{server.server_address[1]}"
    try:
        yield {
            **dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"), url),
            **dict.fromkeys(("NO_PROXY", "no_proxy"), "127.0.0.1"),
            "REQUESTS_CA_BUNDLE": str(authority),
        }
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 64

    def handle_error(self, *_: object) -> None:
        """Print no traceback for any failed request, since clients may disconnect at any time."""


class _Proxy(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1  # use a buffer of the standard size; the default writes each piece at once
    sites: Mapping[str, Site]
    context: ssl.SSLContext
    host = ""  # the target of the CONNECT tunnel, if there is one

    def do_CONNECT(self) -> None:
        """Accept an HTTPS tunnel to a known host, and act as that host: further requests are read through TLS."""
        self.host = self.path.partition(":")[0]
        is_known_host = self.host in self.sites
        self.send_response_only(200 if is_known_host else 502)
        self.end_headers()
        self.wfile.flush()
        self.close_connection = not is_known_host
        if is_known_host:
            self.connection = self.context.wrap_socket(self.connection, server_side=True)
            self.rfile = self.connection.makefile("rb")
            self.wfile = self.connection.makefile("wb")

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        url = urlsplit(self.path)
        # Inside a tunnel, a request has only a path. A plain HTTP request to a proxy has the whole URL.
        site = self.sites.get(self.host or url.hostname or "", _unknown_host)
        target = url._replace(scheme="", netloc="").geturl()
        answer = site(HttpRequest(self.command, target, dict(self.headers), body))

        self.send_response_only(answer.status)
        for name, value in answer.headers:
            self.send_header(name, value)
        if "content-length" not in {name.lower() for name, _ in answer.headers}:
            self.send_header("Content-Length", str(len(answer.body)))
        self.end_headers()
        self.wfile.write(answer.body)

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815 - the library's names

    def finish(self) -> None:
        with suppress(OSError):
            super().finish()
        self.connection.close()  # the server closes only the original socket, and not the TLS socket of a tunnel

    def log_message(self, *_: object) -> None:
        pass


def _certificates(names: list[str], folder: Path) -> tuple[Path, ssl.SSLContext]:
    """Create a certificate authority. Return its certificate file, and a server TLS context for the hosts `names`."""
    authority_key = ec.generate_private_key(ec.SECP256R1())
    authority_name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "the tests' authority")])
    signing_only = x509.KeyUsage(
        key_cert_sign=True,
        crl_sign=True,
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    root = _certificate(authority_name, authority_key, authority_name, authority_key)
    root = root.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    root = root.add_extension(signing_only, critical=True)

    key = ec.generate_private_key(ec.SECP256R1())
    server_name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "the tests' internet")])
    hosts = [x509.DNSName(name) for name in names]
    leaf = _certificate(server_name, key, authority_name, authority_key)
    leaf = leaf.add_extension(x509.SubjectAlternativeName(hosts), critical=False)

    authority = folder / "authority.pem"
    server_file = folder / "site.pem"
    authority.write_bytes(root.sign(authority_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    certificate_pem = leaf.sign(authority_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    server_file.write_bytes(key_pem + certificate_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server_file)
    return authority, context


def _certificate(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, issuer: x509.Name, authority_key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    week = datetime.timedelta(days=7)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    return (
        x509.CertificateBuilder(
            issuer_name=issuer,
            subject_name=subject,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - week,
            not_valid_after=now + week,
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(identifier, critical=False)
    )
