"""For every kind of login, a token service's outage is waited out, and its refusal is an error with its code."""

import json
import time

import pytest

from emulation.internet import HttpResponse
from fedbucket.aggregator.rounds import Parent
from fedbucket.deployment.self_hosted.parent_loop import run_parent
from fedbucket.protocol.errors import NotFound, StoreError, StoreUnavailable
from fedbucket.protocol.stores import azure_login, open_store
from tests.support.servers import logins
from tests.support.servers.logins import HTML, JSON, SECRET, answer_json, break_off

pytestmark = pytest.mark.lengthy

OUTAGES = [
    "cut",
    HttpResponse(503, b"<html>Service Unavailable</html>", HTML),
    HttpResponse(502, b"upstream error"),
    HttpResponse(504),
    answer_json(500, {"error": "unknown", "error_description": "AADSTS50000: try again"}),
    answer_json(503, {"error": {"code": 503, "status": "UNAVAILABLE"}}),
    answer_json(429, {"error": "quota_exceeded"}),
    answer_json(400, {"error": "temporarily_unavailable"}),
    HttpResponse(200, b"<!DOCTYPE html><p>Log in to the Wi-Fi", HTML),
    "half",
    break_off(answer_json(400, {"error": "invalid_grant", "error_description": "AADSTS700027: bad certificate"})),
    HttpResponse(200),
    HttpResponse(204),
    HttpResponse(302),
    HttpResponse(400),
    HttpResponse(200, b"<h2>Down for maintenance</h2>", HTML),
    HttpResponse(401, b"<html>Authorization Required</html>", HTML),
    HttpResponse(403, b"<!-- gateway --><html>Blocked</html>"),
    HttpResponse(404, b"<center>No such upstream</center>", HTML),
    HttpResponse(404, b"default backend - 404"),
    answer_json(404, {"message": "no route"}),
]
# Successes without a token. An identity provider's URL may return any text as its token.
NO_TOKENS = [
    HttpResponse(200, b"OK"),
    HttpResponse(200, b"\xff\xfe"),
    HttpResponse(200, b'{"access_token": "a', JSON),
    HttpResponse(200, b"<R><AssumeRoleResult/><AssumeRoleWithWebIdentityResult/></R>"),
    answer_json(200, {}),
    answer_json(200, []),
    answer_json(200, None),
    answer_json(200, {"status": "ok"}),
    answer_json(200, {"access_token": "", "accessToken": "", "expires_in": 60}),
]
# Denials without a code. They are refusals only from a service that has no standard format for errors.
BARE_DENIALS = [HttpResponse(401), HttpResponse(403, b"Forbidden"), answer_json(403, {"message": "Forbidden"})]


def oauth_error(code, description=""):
    return answer_json(400, {"error": code, "error_description": f"{description} {SECRET}"})


def sts_error(status, code):
    error = f"<Error><Code>{code}</Code><Message>{SECRET}</Message></Error>"
    return HttpResponse(status, f"<ErrorResponse>{error}</ErrorResponse>".encode())


@pytest.fixture
def service(tmp_path):
    with logins.isolated_logins(tmp_path) as token_service:
        yield token_service


def assert_logs_in(store):
    with pytest.raises(NotFound):  # the store's own answer
        store.stat("a")


def assert_waits(store):
    with pytest.raises(StoreUnavailable, match="did not answer") as caught:
        store.stat("a")
    assert SECRET not in str(caught.value)
    return str(caught.value)


def assert_is_refused(store, code):
    with pytest.raises(StoreError, match=f"the login was refused with {code};") as caught:
        store.stat("a")
    assert type(caught.value) is StoreError
    assert caught.value.__context__ is None
    assert SECRET not in str(caught.value)
    return str(caught.value)


REFUSALS = [
    (logins.azure_certificate, oauth_error("invalid_client", "AADSTS700027: bad certificate"), "AADSTS700027"),
    (logins.azure_function, answer_json(400, {"statusCode": 400, "message": "no identity"}), "invalid_scope"),
    (logins.azure_machine, oauth_error("invalid_request", "Identity not found"), "invalid_request"),
    (logins.google_key, oauth_error("invalid_grant", "Invalid JWT Signature."), "invalid_grant"),
    (logins.google_user, oauth_error("invalid_client"), "invalid_client"),
    (logins.google_pool, oauth_error("unauthorized_client"), "unauthorized_client"),
    (logins.google_pool_by_url, oauth_error("access_denied"), "access_denied"),
    (logins.google_impersonation, answer_json(403, {"error": {"status": "PERMISSION_DENIED"}}), "PERMISSION_DENIED"),
    (logins.google_machine, HttpResponse(404), "404"),
    (logins.aws_role, sts_error(403, "AccessDenied"), "AccessDenied"),
    (logins.aws_web_identity, sts_error(400, "InvalidIdentityToken"), "InvalidIdentityToken"),
    (logins.aws_sso, answer_json(401, {"__type": "UnauthorizedException"}), "UnauthorizedException"),
    (logins.aws_container, answer_json(403, {"code": "AccessDeniedException"}), "AccessDeniedException"),
]
LOGINS = [log_in for log_in, _, _ in REFUSALS]


FREE_FORM = [logins.google_pool_by_url, logins.aws_container]


def list_outages(log_in):
    no_tokens = [] if log_in is logins.google_pool_by_url else NO_TOKENS
    denials = [] if log_in in FREE_FORM else BARE_DENIALS
    return [*OUTAGES, *no_tokens, *denials]


def expire_login(service, store):
    if store.url.startswith("s3:"):  # the other SDKs use no token in its last minute
        service.expire_aws_credentials()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("log_in", [*LOGINS, logins.aws_machine])
def test_an_outage_at_a_renewal_is_waited_out(service, log_in):
    store = open_store(log_in(service))
    assert_logs_in(store)
    expire_login(service, store)
    for service.failure in list_outages(log_in):
        assert_waits(store)
    service.failure = None
    assert_logs_in(store)


@pytest.mark.sampled(cases=7)
@pytest.mark.parametrize("log_in", LOGINS)
def test_a_store_can_be_opened_during_an_outage(service, log_in):
    service.failure = answer_json(503, {"error": "unknown"})
    store = open_store(log_in(service))
    assert_waits(store)
    if log_in is not logins.azure_machine:  # outside Azure, anything may answer at that address
        for service.failure in list_outages(log_in):
            assert_waits(store)
    service.failure = None
    assert_logs_in(store)


@pytest.mark.parametrize("log_in", FREE_FORM)
def test_a_denial_needs_no_code_if_the_service_has_no_format_for_errors(service, log_in):
    url = log_in(service)
    for service.failure in BARE_DENIALS:
        with pytest.raises(StoreError, match="the login was refused"):
            open_store(url).stat("a")


def test_the_agent_of_eks_refuses_in_plain_text(service):
    service.failure = HttpResponse(400, b"(InvalidTokenException): the token is not valid")
    with pytest.raises(StoreError, match="the login was refused with 400"):
        open_store(logins.aws_container(service))


def test_an_identity_providers_json_without_the_token_is_an_outage(service):
    source = {"url": f"{service.address}/proof", "format": {"type": "json", "subject_token_field_name": "access_token"}}
    store = open_store(logins.google_pool(service, credential_source=source))
    service.failing_path = "/proof"
    for service.failure in (HttpResponse(200, b"OK"), answer_json(200, {}), answer_json(200, [])):
        assert_waits(store)
    service.failure = None
    assert_logs_in(store)


@pytest.mark.parametrize(
    ("log_in", "path"), [(logins.azure_certificate, "openid-configuration"), (logins.google_machine, "universe-domain")]
)
def test_a_broken_discovery_is_an_outage_and_is_not_kept(service, log_in, path):
    service.failing_path = path
    service.failure = HttpResponse(200, b"OK")
    store = open_store(log_in(service))
    for service.failure in (HttpResponse(200, b"<html>Blocked</html>", HTML), answer_json(200, {"status": "ok"})):
        assert_waits(store)
    service.failure = None
    assert_logs_in(store)


@pytest.mark.parametrize(("log_in", "refusal", "code"), REFUSALS, ids=[log_in.__name__ for log_in in LOGINS])
def test_a_refusal_is_an_error_with_the_services_code(service, log_in, refusal, code):
    store = open_store(log_in(service))
    assert_logs_in(store)
    expire_login(service, store)
    service.failure = refusal
    message = assert_is_refused(store, code)
    assert "gcloud" not in message  # only a person's login can expire


@pytest.mark.parametrize("log_in", [logins.azure_certificate, logins.google_user, logins.aws_container])
def test_the_coordinator_waits_for_its_login_and_stops_at_a_refusal(service, log_in, caplog):
    ((refusal, code),) = [(refusal, code) for kind, refusal, code in REFUSALS if kind is log_in]
    service.failure = answer_json(503, {})
    parent = Parent(open_store(log_in(service)), open_store, time_limit=0)

    def end_outage(_seconds):
        service.failure = refusal

    with pytest.raises(StoreError, match=code):
        run_parent(parent, once=False, poll_seconds=None, sleep=end_outage)
    assert "503; retrying at the next poll" in caplog.text


def test_a_certificates_first_login_tells_an_outage_from_a_refusal(service):
    store = open_store(logins.azure_certificate(service))
    service.failure = "cut"
    assert "the login's token service did not answer" in assert_waits(store)
    service.failure = oauth_error("invalid_client", "AADSTS700027: bad certificate")
    assert_is_refused(store, "AADSTS700027")


def test_a_token_services_untrusted_certificate_is_named(service):
    service.patch.delenv("REQUESTS_CA_BUNDLE")
    assert "TLS certificate is not trusted" in assert_waits(open_store(logins.azure_certificate(service)))


def test_an_expired_google_login_gives_its_code_and_the_command(service):
    service.failure = oauth_error("invalid_grant", "Token has been expired or revoked.")
    assert "application-default login" in assert_is_refused(open_store(logins.google_user(service)), "invalid_grant")


@pytest.mark.parametrize("code", ["Throttling", "IDPCommunicationError"])
def test_transient_errors_of_sts_have_the_status_400(service, code):
    service.failure = sts_error(400, code)
    assert code in assert_waits(open_store(logins.aws_web_identity(service)))


def test_credentials_that_are_stale_after_their_renewal(service):
    container = open_store(logins.aws_container(service))
    service.expire_aws_credentials()
    service.minutes = -1
    assert_waits(container)
    service.set_variables(AWS_ACCESS_KEY_ID="key", AWS_SECRET_ACCESS_KEY=SECRET)
    service.set_variables(AWS_CREDENTIAL_EXPIRATION=logins.in_a_minute(-1))
    assert_is_refused(open_store(logins.aws_profile(service)), "ExpiredToken")


# Login programs

AZ_OUTAGES = [
    "ERROR: HTTPSConnectionPool(host='login.microsoftonline.com', port=443): Max retries exceeded with url: /token",
    "ERROR: ('Connection aborted.', ConnectionResetError(104, 'Connection reset by peer'))",
    "ERROR: HTTP Error: 503\nPlease run:\naz login",
    "ERROR: AADSTS90033: A transient error has occurred.\nInteractive authentication is needed. Please run:\naz login",
]


def log_in_with_az(service):
    service.write_program("az", json.dumps({"accessToken": SECRET, "expires_on": int(time.time()) + 60}))


@pytest.mark.parametrize("has_worked", [False, True])
def test_az_tells_an_outage_from_an_expired_login(service, has_worked):
    store = open_store("az://account/container")
    if has_worked:
        log_in_with_az(service)
        assert_logs_in(store)
    for error in AZ_OUTAGES:
        service.write_program("az", error=error)
        assert_waits(store)
    service.write_program("az", error="ERROR: AADSTS700082: The refresh token has expired. Please run:\naz login")
    assert "run `az login`" in assert_is_refused(store, "AADSTS700082")
    service.write_program("az", error="ERROR: Please run 'az login' to setup account.")
    with pytest.raises(StoreError, match="found no credentials: run `az login`"):
        store.stat("a")
    log_in_with_az(service)
    assert_logs_in(store)


def test_output_of_az_without_a_token_is_an_outage_after_a_login(service):
    log_in_with_az(service)
    store = open_store("az://account/container")
    assert_logs_in(store)
    for output in (" ", "OK", "{}", "[]"):
        service.write_program("az", output)
        assert_waits(store)


def test_an_unknown_error_of_az_is_an_outage_only_after_a_login(service):
    store = open_store("az://account/container")
    service.write_program("az", error="ERROR: Expecting value: line 1 column 1")
    with pytest.raises(StoreError, match="found no credentials"):
        store.stat("a")
    log_in_with_az(service)
    assert_logs_in(store)
    service.write_program("az", error="ERROR: Expecting value: line 1 column 1")
    assert_waits(store)


def test_az_that_gets_no_answer_is_an_outage(service):
    options = azure_login.list_token_options
    service.patch.setattr(azure_login, "list_token_options", lambda **_: options(process_timeout=0.1))
    service.write("az", "#!/bin/sh\nexec /bin/sleep 60\n").chmod(0o755)
    assert "TimeoutExpired" in assert_waits(open_store("az://account/container"))


def test_a_silent_metadata_service_outside_azure_is_no_outage(service):
    store = open_store(logins.azure_machine(service))
    for service.failure in ("cut", HttpResponse(503, b"<html>Proxy error</html>", HTML)):
        with pytest.raises(StoreError, match="found no credentials"):
            store.stat("a")


def test_a_machines_outage_does_not_select_a_persons_login(service):
    log_in_with_az(service)
    store = open_store(logins.azure_machine(service))
    for service.failure in (answer_json(429, {"error": "too_many_requests"}), answer_json(200, {}), "half"):
        assert_waits(store)


def test_an_aws_login_program(service):
    keys = {"Version": 1, "AccessKeyId": "key", "SecretAccessKey": SECRET, "Expiration": logins.in_a_minute()}
    program = service.write_program("credentials", json.dumps(keys))
    store = open_store(logins.aws_profile(service, f"credential_process = {program}"))
    assert_logs_in(store)
    for error in ('Could not connect to the endpoint URL: "https://sts.invalid"', "dial tcp: i/o timeout"):
        service.write_program("credentials", error=error)
        assert_waits(store)
    for output in (" ", "OK", "{}", '{"Version": 1}', json.dumps(keys)[:30], json.dumps(keys | {"Expiration": "x"})):
        service.write_program("credentials", output)
        assert_waits(store)
    service.write_program("credentials", error=f"An error occurred (InvalidClientTokenId) when calling: {SECRET}")
    assert_is_refused(store, "InvalidClientTokenId")


@pytest.mark.parametrize("output", [" ", "OK", '{"status": "ok"}'])
def test_a_google_login_program_without_a_token(service, output):
    program = service.write_program("proof.sh", output)
    service.set_variables(GOOGLE_EXTERNAL_ACCOUNT_ALLOW_EXECUTABLES=1)
    assert_waits(open_store(logins.google_pool(service, credential_source={"executable": {"command": str(program)}})))


@pytest.mark.parametrize("code", ["503", "401"])
def test_a_google_login_program(service, code):
    program = service.write_program(
        "proof.sh", json.dumps({"version": 1, "success": False, "code": code, "message": "x"})
    )
    service.set_variables(GOOGLE_EXTERNAL_ACCOUNT_ALLOW_EXECUTABLES=1)
    store = open_store(logins.google_pool(service, credential_source={"executable": {"command": str(program)}}))
    if code == "503":
        assert_waits(store)
    else:
        assert_is_refused(store, code)
