"""Local stand-ins for the token services of Google Cloud and Azure.

Tests serve them through `emulation.internet`, so each is a callable from an HTTP request (`HttpRequest`) to a response
(`HttpResponse`). The services that exchange tokens check their signature, issuer, audience, subject and expiry, and
refuse with the real services' messages. `token_gateway` builds a proxy that checks these tokens in front of a storage
emulator.
"""

from __future__ import annotations

import base64
import http.client
import json
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import jwt

from emulation.internet import HttpRequest, HttpResponse, Site

LIFETIME = 3600  # seconds for which a token is valid, as in both clouds


@dataclass
class Issuer:
    """Signs tokens, and verifies its own signatures.

    Attributes:
        issued: every token that it has signed, in order.
        lifetime: the seconds for which a token is valid.
    """

    name: str
    issued: list[str] = field(default_factory=list)
    lifetime: int = LIFETIME
    key: str = field(default_factory=lambda: uuid.uuid4().hex)

    def sign(self, audience: str, subject: str) -> str:
        now = int(time.time())
        claims = {"iss": self.name, "aud": audience, "sub": subject, "iat": now, "exp": now + self.lifetime}
        claims["jti"] = uuid.uuid4().hex  # a token id, so that tokens of the same second differ
        token = jwt.encode(claims, self._make_jwk())
        self.issued.append(token)
        return token

    def claims(self, token: str) -> dict[str, Any]:
        """Return a token's claims; raises jwt.InvalidTokenError unless this issuer has signed it.

        The audience and the expiry are left to the callers. They check them in the same order as the real services,
        and against `time.time`, which tests can advance.
        """
        return jwt.decode(
            token, self._make_jwk(), ["HS256"], options={"verify_exp": False, "verify_iat": False, "verify_aud": False}
        )

    def _make_jwk(self) -> jwt.PyJWK:
        secret = base64.urlsafe_b64encode(self.key.encode()).decode()
        return jwt.PyJWK({"kty": "oct", "k": secret}, "HS256")


@dataclass
class Metadata:
    """The metadata server of a Google function.

    Attributes:
        account: the id of the function's service account, which is the subject of its tokens.
        up: False makes every request fail with 404.
    """

    google: Issuer
    account: str = "104321098765432109876"
    up: bool = True

    def __call__(self, request: HttpRequest) -> HttpResponse:
        if not self.up:
            return HttpResponse(404)
        if request.headers.get("metadata-flavor") != "Google":
            return HttpResponse(403)
        flavor = ("Metadata-Flavor", "Google")
        headers = (flavor, ("Content-Type", "text/html"))
        if request.path == "/computeMetadata/v1/instance/service-accounts/default/identity":
            return HttpResponse(200, self.google.sign(request.query["audience"], self.account).encode(), headers)
        if request.path == "/computeMetadata/v1/instance/service-accounts/default/":
            account = {"email": "function@project.iam.gserviceaccount.com", "aliases": ["default"], "scopes": []}
            return _json(200, account, (flavor,))
        if request.path == "/computeMetadata/v1/instance/service-accounts/default/token":
            token = self.google.sign("https://storage.googleapis.com", self.account)
            return _json(200, {"token_type": "Bearer", "expires_in": LIFETIME, "access_token": token}, (flavor,))
        return HttpResponse(200 if request.path == "/" else 404, b"", headers)


@dataclass
class EntraId:
    """Microsoft Entra ID with one federated credential.

    Attributes:
        trusted: the issuer whose tokens for `subject` are accepted.
        failures: the number of requests that will still fail with 503.
        azure: the issuer of the storage tokens that are returned in exchange.
    """

    trusted: Issuer
    subject: str
    tenant: str = "11111111-1111-1111-1111-111111111111"
    client: str = "22222222-2222-2222-2222-222222222222"
    audience: str = "api://AzureADTokenExchange"
    failures: int = 0
    azure: Issuer = field(default_factory=lambda: Issuer("https://sts.windows.net/11111111/"))

    def __call__(self, request: HttpRequest) -> HttpResponse:
        if self.failures:
            self.failures -= 1
            return HttpResponse(503, b"<html>Service Unavailable</html>", (("Content-Type", "text/html"),))
        refusal = self._refusal(request)
        if refusal:
            return _json(401, {"error": "invalid_client", "error_description": refusal})
        token = self.azure.sign("https://storage.azure.com", self.client)
        return _json(200, {"token_type": "Bearer", "expires_in": LIFETIME, "access_token": token})

    def _refusal(self, request: HttpRequest) -> str | None:
        """Return the error description for an invalid request, or None for a valid one."""
        form = request.form
        if request.path != f"/{self.tenant}/oauth2/v2.0/token":
            return "AADSTS90002: Tenant not found."
        if (form["client_id"], form["grant_type"]) != (self.client, "client_credentials"):
            return f"AADSTS700016: Application with identifier '{form['client_id']}' was not found in the directory."
        if form["scope"] != "https://storage.azure.com/.default":
            return "AADSTS500011: The resource principal was not found."
        try:
            claims = self.trusted.claims(form["client_assertion"])
        except jwt.InvalidTokenError:
            return "AADSTS7000272: The assertion has an invalid signature."
        for claim, expected, code in (
            ("iss", self.trusted.name, "AADSTS700211"),
            ("aud", self.audience, "AADSTS700212"),
            ("sub", self.subject, "AADSTS700213"),
        ):
            if claims[claim] != expected:
                return f"{code}: No matching federated identity record found for '{claims[claim]}'."
        if claims["exp"] <= time.time():
            return "AADSTS700024: The assertion is not within its valid time range."
        return None


@dataclass
class AppService:
    """The token service inside an Azure function that has two managed identities.

    Attributes:
        header: the secret that a caller must send as X-IDENTITY-HEADER.
        principals: for each identity, the `client_id` that selects it and the subject of its tokens. None stands for a
            request without a `client_id`.
        up: if False, the service answers as if the function had no managed identity.
    """

    azure: Issuer
    header: str = field(default_factory=lambda: uuid.uuid4().hex)
    principals: tuple[tuple[str | None, str], ...] = ((None, "system-assigned"), ("chosen-client", "user-assigned"))
    up: bool = True

    @property
    def environment(self) -> dict[str, str]:
        return {"IDENTITY_ENDPOINT": "http://169.254.129.5:8081/msi/token", "IDENTITY_HEADER": self.header}

    def __call__(self, request: HttpRequest) -> HttpResponse:
        query = request.query
        if not self.up:
            return _json(400, {"statusCode": 400, "message": "No managed identity is assigned."})
        if request.headers.get("X-IDENTITY-HEADER") != self.header or query["api-version"] != "2019-08-01":
            return _json(403, {"statusCode": 403, "message": "forbidden"})
        principal = dict(self.principals)[query.get("client_id")]
        token = self.azure.sign(query["resource"], principal)
        expires = str(self.azure.claims(token)["exp"])
        return _json(200, {"access_token": token, "expires_on": expires, "resource": query["resource"]})


@dataclass
class GoogleSts:
    """Google's security token service, with one provider in a workload identity pool.

    Attributes:
        trusted: the issuer whose tokens for `subject` are accepted.
        failures: the number of requests that will still fail with 503.
        google: the issuer of the storage tokens that are returned in exchange.
    """

    trusted: Issuer
    subject: str = "system-assigned"
    audience: str = "api://fedbucket"
    provider: str = "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/pool/providers/azure"
    failures: int = 0
    google: Issuer = field(default_factory=lambda: Issuer("https://sts.googleapis.com"))

    def __call__(self, request: HttpRequest) -> HttpResponse:
        if self.failures:
            self.failures -= 1
            return _json(503, {"error": {"code": 503, "status": "UNAVAILABLE"}})
        refusal = self._refusal(request)
        if refusal:
            code, description = refusal
            return _json(400, {"error": code, "error_description": description})
        token = self.google.sign("https://storage.googleapis.com", f"principal:{self.subject}")
        kind = "urn:ietf:params:oauth:token-type:access_token"
        answer = {"access_token": token, "issued_token_type": kind, "token_type": "Bearer", "expires_in": LIFETIME}
        return _json(200, answer)

    def _refusal(self, request: HttpRequest) -> tuple[str, str] | None:
        """Return the error code and description for an invalid request, or None for a valid one."""
        form = request.form
        assert request.path == "/v1/token"
        assert form["grant_type"] == "urn:ietf:params:oauth:grant-type:token-exchange"
        assert form["subject_token_type"] == "urn:ietf:params:oauth:token-type:jwt"
        assert "https://www.googleapis.com/auth/devstorage.read_write" in form["scope"]
        if form["audience"] != self.provider:
            return "invalid_target", 'The target service indicated by the "audience" parameters is invalid.'
        try:
            claims = self.trusted.claims(form["subject_token"])
        except jwt.InvalidTokenError:
            return "invalid_grant", "Error connecting to the given credential's issuer."
        if claims["iss"] != self.trusted.name:
            return "invalid_grant", f"The issuer in ID Token {claims['iss']} does not match the expected ones."
        if claims["aud"] != self.audience:
            return "invalid_grant", f"The audience in ID Token [{claims['aud']}] does not match the expected audience."
        if claims["exp"] <= time.time():
            return "invalid_grant", f"ID Token is stale to sign-in: {claims['exp']}."
        if claims["sub"] != self.subject:
            return "unauthorized_client", "The given credential is rejected by the attribute condition."
        return None


def allowed_locations(request: HttpRequest) -> HttpResponse:
    """Answer Google's lookup of allowed locations with "no restriction".

    Google's library sends this request in the background, once per process.
    """
    return _json(200, {"locations": [], "encodedLocations": "0x0"})


def token_gateway(
    upstream: str,
    base: str,
    trusted: Issuer,
    audience: str,
    query: str = "",
    refuse: Callable[[str, HttpRequest], HttpResponse | None] = lambda subject, request: None,
) -> Site:
    """Return a handler that forwards a request to `upstream` if it has a valid token from the issuer `trusted`.

    Args:
        upstream: the URL of the storage emulator.
        base: the path to put before each request's path.
        query: parameters to add to each request.
        refuse: given the token's subject and the request, returns a refusal, or None to allow the request.
    """

    def handle(request: HttpRequest) -> HttpResponse:
        authorization = request.headers.get("Authorization") or request.headers.get("authorization") or ""
        subject = authenticate(authorization)
        if subject is None:
            return _json(401, {"error": {"code": 401, "message": "Invalid Credentials"}})
        refusal = refuse(subject, request)
        if refusal:
            return refusal
        target = base + request.target
        if query:
            separator = "&" if "?" in target else "?"
            target += separator + query
        return _forward(upstream, target, request)

    def authenticate(authorization: str) -> str | None:
        """Return the token's subject; None if the token is invalid."""
        kind, _, token = authorization.partition(" ")
        try:
            claims = trusted.claims(token)
        except jwt.InvalidTokenError:
            return None
        if kind != "Bearer":
            return None
        if claims["iss"] != trusted.name or claims["aud"] != audience:
            return None
        if claims["exp"] <= time.time():
            return None
        return str(claims["sub"])

    return handle


def _forward(upstream: str, target: str, request: HttpRequest) -> HttpResponse:
    headers = {name: value for name, value in request.headers.items() if name.lower() not in ("authorization", "host")}
    connection = http.client.HTTPConnection(urlsplit(upstream).netloc, timeout=30)
    connection.request(request.method, target, request.body, headers)
    answer = connection.getresponse()
    body = answer.read()
    connection.close()

    dropped_headers = {"connection", "transfer-encoding", "keep-alive"}
    # `emulation.internet` recomputes a missing length from the body. A response to HEAD has no body, and its length is
    # the object's size, so that length is kept.
    if request.method != "HEAD":
        dropped_headers.add("content-length")
    answer_headers = [(name, value) for name, value in answer.getheaders() if name.lower() not in dropped_headers]
    return HttpResponse(answer.status, body, tuple(answer_headers))


def _json(status: int, content: dict[str, Any], headers: tuple[tuple[str, str], ...] = ()) -> HttpResponse:
    return HttpResponse(status, json.dumps(content).encode(), (("Content-Type", "application/json"), *headers))
