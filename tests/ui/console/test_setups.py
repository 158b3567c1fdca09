"""`fedbucket console` as a process of its own: behind a real TLS proxy, and for a member in an emulated cloud."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from emulation.consortium import MEMBERS, PARENT, STUDIES, StudySetup, bucket_of, running_consortium
from fedbucket.local.emulators.hosts.ports import free_port
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import proposal_key
from fedbucket.protocol.stores import exists, open_store
from tests.support.deployment.emulated import needs_azurite
from tests.support.patience import until
from tests.support.servers.nginx import running_nginx
from tests.support.ui import chromium
from tests.support.ui.person import Person
from tests.support.ui.visitor import STUDY

pytestmark = pytest.mark.lengthy
browser = chromium.browser
PROXY = """server {{
  listen 127.0.0.1:{port} ssl;
  ssl_certificate certificate.pem;
  ssl_certificate_key key.pem;
  location / {{ proxy_pass http://127.0.0.1:{console_port}; proxy_set_header Host $http_host; }}
}}"""


@contextmanager
def console_process(client_file, *options, variables=None):
    """Run the command, and yield the last link that it prints."""
    command = [sys.executable, "-m", "fedbucket", "console", client_file, "--no-browser", *options]
    environment = os.environ | (variables or {}) | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            yield re.findall(r"https?://\S+", process.stdout.readline())[-1]
        finally:
            process.kill()


def approve(person, fingerprint):
    person.click("Review and decide")
    if person.page.get_by_label("fingerprint").count():
        person.page.get_by_label("fingerprint").fill(fingerprint)
    person.page.locator("#approver").fill("Dr Ash")
    for box in person.page.get_by_role("checkbox").all():
        box.check()
    return person.click("Approve")


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed: `make tools`")
def test_a_member_decides_through_a_tls_proxy(browser, folders, tmp_path):
    folders.start()
    port = free_port()
    console_port = next(other for other in iter(free_port, None) if other != port)
    origin = f"https://127.0.0.1:{port}"
    with (
        console_process(folders.file("alder"), "--port", str(console_port), "--origin", origin) as link,
        running_nginx(PROXY.format(port=port, console_port=console_port), port, tmp_path),
        browser.new_context(ignore_https_errors=True) as context,  # the certificate is self-signed
    ):
        requested = []
        context.on("request", lambda request: requested.append(request.url))
        person = Person(context, link, has_mouse=True)
        person.open(f"studies/{STUDY}")
        assert "grove.first is approved" in approve(person, folders.fingerprint)
        assert "Approved by Dr Ash" in person.back()
        assert person.errors == []
        assert all(url.startswith(f"{origin}/") for url in requested)  # no redirect or link leaves the proxy
        assert [cookie["secure"] for cookie in context.cookies()] == [True]
    assert exists(folders.bucket, str(keys.Decision(STUDY, "alder")))


@needs_azurite
@pytest.mark.slow
def test_a_member_in_azure_decides_and_follows_without_access_to_the_parent(browser, tmp_path):
    with running_consortium(tmp_path / "run", StudySetup()) as consortium:
        parties = consortium.parties
        parent = open_store(PARENT)

        def propose(study, options):
            """Propose a study, and wait until the members' functions have copied it."""
            parties.run("parent", f"start {options} --parent {PARENT} --yes")
            for client in MEMBERS:
                until(lambda client=client: exists(open_store(bucket_of(client, "state")), proposal_key(study)))

        propose("cardio.births", STUDIES["births"])
        for client in ("hospital-a", "clinic-c"):
            parties.run(client, f"approve client.toml births --yes --fingerprint {consortium.fingerprint}")
        propose("cardio.readmission", STUDIES["readmission"])

        folder = parties.root / "clinic-b"
        variables = {**parties.no_google, "XDG_STATE_HOME": str(folder)}
        with console_process(folder / "client.toml", variables=variables) as link, browser.new_context() as context:
            person = Person(context, link, has_mouse=True)
            assert "2 studies need your decision" in person.read()
            person.click("Count the births")
            assert "cardio.births is approved" in approve(person, consortium.fingerprint)
            person.click("Go to the study")
            person.page.get_by_role("heading", name="Methods").wait_for()  # the page becomes the report by itself
            assert re.search(r"About \d+ rows", person.page.inner_text(".answer"))

            person.open("studies/cardio.readmission")
            approve(person, consortium.fingerprint)
            until(lambda: exists(parent, str(keys.Decision("cardio.readmission", "clinic-b"))))
            person.open("studies/cardio.readmission/withdraw")
            person.page.get_by_label("Your name").fill("Dr Elm")
            assert "clinic-b has withdrawn" in person.click("Withdraw")
            until(lambda: exists(parent, str(keys.Finished("cardio.readmission"))))
            until(lambda: exists(open_store(bucket_of("clinic-b", "state")), str(keys.Finished("cardio.readmission"))))
            overview = person.open()
            assert "Abandoned" in overview
            assert "Declined" not in overview
            assert person.errors == []
        assert consortium.refused_requests == []
