"""The commands that serve the console."""

import re
import signal
import socket
from http.cookiejar import CookieJar
from urllib.parse import urlsplit
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from tests.support.studies.member_folders import run


@pytest.mark.lengthy
def test_client_run_serves_the_console_until_it_ends(folders, monkeypatch, capsys):
    from fedbucket.ui.cli import main

    seen = {}

    def participate(*_):
        """Replace the client's polling loop: visit the console while it is served, and return the exit status 0."""
        seen["link"] = re.search(r"http://\S+", capsys.readouterr().out)[0]
        with build_opener(ProxyHandler({}), HTTPCookieProcessor(CookieJar())).open(seen["link"]) as response:
            seen["page"] = response.read().decode()
        return 0

    monkeypatch.setattr("fedbucket.ui.cli.client.client_run._participate", participate)
    with pytest.raises(SystemExit) as exited:
        main(["client", "run", str(folders.file("alder")), "--console"])
    assert exited.value.code == 0
    assert "Studies of alder" in seen["page"]
    socket.create_server(("127.0.0.1", urlsplit(seen["link"]).port)).close()  # the port is free again


def test_a_wrong_source_or_combination_is_refused(folders):
    assert "expected the URL of a shared bucket or a client.toml" in run("console", "nothing").output
    assert run("client", "run", folders.file("alder"), "--console", "--once").exit_code == 2
    assert run("client", "run", folders.file("alder"), "--console-port", "8000").exit_code == 2  # needs --console


def test_the_example_ends_its_parties_on_sigterm(monkeypatch):
    from examples import console

    ended = []
    monkeypatch.setattr(console, "prepare", lambda *_: signal.raise_signal(signal.SIGTERM))
    monkeypatch.setattr(console.Parties, "shut_down", lambda parties: ended.append(parties.root))
    before = signal.signal(signal.SIGTERM, lambda *_: pytest.fail("SIGTERM would end the process at once"))
    try:
        console.main(["--no-browser"], standalone_mode=False)
    finally:
        signal.signal(signal.SIGTERM, before)
    (root,) = ended
    assert not root.exists()
