"""The console's access control and browser protections, each tested against a console that the test starts."""

import secrets
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from fedbucket.protocol.errors import FedbucketError, SettingsError
from fedbucket.ui.console.guard import COOKIE, Guard
from fedbucket.ui.console.server import LONGEST_REQUEST, serve_console
from tests.support.ui.visitor import ORIGIN, STUDY, ConsoleUser, approval_form, list_files, text


def list_addresses(visitor, method):
    """Return a path for each of the console's routes that accepts this HTTP method."""
    paths = []
    for rule in visitor.app.url_map.iter_rules():
        if method in rule.methods:
            _domain, url = rule.build({"name": STUDY, "file": "console.css"})
            path, _, _query = url.partition("?")  # `build` puts the values that a route does not use into the query
            paths.append(path)
    return paths


def test_every_page_needs_the_cookie(alder, coordinator):
    for visitor in (alder, coordinator):
        stranger = visitor.app.test_client()
        stranger.set_cookie(COOKIE, visitor.guard.csrf_token)  # a wrong value: the CSRF token must not sign anyone in
        answers = [stranger.get(url) for url in ["/", "/?secret=é", *list_addresses(visitor, "GET")]]
        form = {"csrf": visitor.guard.csrf_token}
        answers += [stranger.post(url, data=form, headers=ORIGIN) for url in list_addresses(visitor, "POST")]
        assert len(answers) > 10
        assert {answer.status_code for answer in answers} == {403}
        for answer in answers:
            assert visitor.guard.prefix not in answer.text
            assert "Set-Cookie" not in answer.headers


def test_secret_is_exchanged_for_a_restricted_cookie(alder):
    answer = alder.app.test_client().get(f"/?secret={alder.guard.secret}")
    assert answer.status_code == 303
    assert answer.location == f"{alder.guard.prefix}/"
    assert {"HttpOnly", "SameSite=Lax", f"Path={alder.guard.prefix}"} <= set(answer.headers["Set-Cookie"].split("; "))
    assert alder.guard.secret not in answer.headers["Set-Cookie"]


def test_single_use_link_works_once(alder):
    link = f"/?secret={alder.guard.issue_single_use_secret()}"
    first_visit = alder.app.test_client().get(link)
    second_visit = alder.app.test_client().get(link)
    assert first_visit.status_code == 303  # redirected
    assert second_visit.status_code == 403  # forbidden


@pytest.mark.parametrize(
    ("host", "status"),
    [("127.0.0.1:9000", 303), ("example.org", 403), ("localhost.example.org", 403), ("localhost:1@example.org", 403)],
)
def test_only_a_loopback_host_name_is_answered(alder, host, status):
    assert alder.browser.get(f"/?secret={alder.guard.secret}", headers={"Host": host}).status_code == status


def test_a_declared_proxy_is_answered_with_a_secure_cookie(folders):
    visitor = ConsoleUser(folders.file("alder"), "https://console.example.org/")
    answer = visitor.browser.get(f"/?secret={visitor.guard.secret}", headers={"Host": "console.example.org"})
    assert "; Secure" in answer.headers["Set-Cookie"]
    with pytest.raises(SettingsError, match="https"):
        Guard(secrets.token_urlsafe, "http://console.example.org")


@pytest.mark.parametrize(
    ("origin", "has_token"),
    [(None, True), ("null", True), ("http://localhost:81", True), ("http://localhost", False)],
)
def test_a_post_needs_the_consoles_origin_and_its_token(folders, alder, origin, has_token):
    """The console's origin is "http://localhost". Each case has either another origin or a wrong token."""
    form = approval_form(folders, folders.start()) | {"csrf": alder.guard.csrf_token if has_token else "wrong"}
    before = list_files(folders.root)
    for address in list_addresses(alder, "POST"):
        assert alder.browser.post(address, data=form, headers={"Origin": origin} if origin else {}).status_code == 403
    assert list_files(folders.root) == before


@pytest.mark.lengthy
def test_no_get_changes_anything(folders, alder, coordinator):
    folders.start()
    folders.approve("alder")
    before = list_files(folders.root)
    for visitor in (alder, coordinator):
        for address in {*list_addresses(visitor, "GET"), *list_addresses(visitor, "POST")}:
            assert visitor.browser.get(address, query_string={"csrf": visitor.guard.csrf_token}).status_code < 500
    assert "Those checks have not run" in text(alder.get("review"))  # only a POST runs them
    assert list_files(folders.root) == before


def test_pages_allow_no_inline_code_and_documents_no_script(folders, alder):
    folders.start()
    page_policy = alder.overview().headers["Content-Security-Policy"]
    alder.post("review")
    sheet_policy = alder.get("sheet").headers["Content-Security-Policy"]
    for policy in (page_policy, sheet_policy):
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
    assert "unsafe" not in page_policy
    assert "script-src" not in sheet_policy  # so `default-src 'none'` forbids all scripts
    assert alder.overview().headers["Cache-Control"] == "no-store"


def test_study_purpose_is_escaped(folders, alder, coordinator):
    purpose = "<script>alert(1)</script> {{ 7 * 7 }}"
    folders.start(terms={"purpose": purpose})
    for page in (alder.get(), alder.post("review"), alder.get("sheet"), coordinator.get(), coordinator.get("derive")):
        assert "<script>alert" not in page.text
        assert purpose in text(page)


def test_an_invalid_study_name_is_not_found(alder):
    assert alder.get(study="..").status_code == 404


def test_server_binds_to_loopback_and_limits_uploads(folders):
    with serve_console(str(folders.file("alder"))) as console:
        host, port = console.address
        assert host == urlsplit(console.link).hostname == "127.0.0.1"
        connection = HTTPConnection(host, port, timeout=30)
        connection.request("POST", "/", headers={"Content-Length": str(LONGEST_REQUEST + 1)})
        assert connection.getresponse().status == 413
        connection.close()
        with pytest.raises(FedbucketError, match="cannot listen"), serve_console("client.toml", port):
            pass
