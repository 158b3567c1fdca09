"""A real site refuses the masking keys that `fedbucket new` made for all sites. The coordinator is warned of them."""

import json
import re

import pytest

from fedbucket.protocol.errors import ConsentRefused
from tests.support.federations.connected import EXAMPLES, Federation, create, run_successfully
from tests.support.studies.member_folders import run


def examine_key(federation):
    findings = json.loads(run("doctor", "--here", federation.file(), "--json").stdout)
    return next(finding for finding in findings if finding["check"].startswith("masking key"))


@pytest.mark.parametrize(("option", "guarantee"), [("--epsilon=4", "ε = 6.0"), ("--secure-aggregation", "no ε")])
def test_a_real_site_refuses_a_trial_key(tmp_path, option, guarantee):
    federation = Federation(tmp_path, option, is_trial=False)
    assert re.search(f"keys of north.*{guarantee}.*keygen", federation.start_output)
    with pytest.raises(ConsentRefused, match=f"north.*made for a trial.*{guarantee}.*keygen.*trial = true"):
        federation.finish_round()
    assert not federation.uploads()
    assert not list((tmp_path / "north").rglob("releases"))
    finding = examine_key(federation)
    assert finding["sound"] is False
    assert guarantee in finding["came"]
    assert "keygen" in finding["todo"]


def test_local_trial_gets_no_warning(tmp_path, caplog):
    federation = Federation(tmp_path, "--epsilon=4", is_trial=True)
    federation.finish_round()
    assert federation.uploads()
    assert "keygen" not in caplog.text
    assert examine_key(federation)["sound"]


def test_own_keys_get_no_warning(tmp_path, caplog):
    create(tmp_path, "--epsilon=4")
    public_keys = (run_successfully("keygen", tmp_path / f"{client}.key") for client in EXAMPLES)

    def use_own_keys(text):
        text = re.sub(r'key = "x25519:\w+"', lambda _: next(public_keys), text)
        return re.sub(r'"(\w+\.key)"', r'"../../\1"', text)

    federation = Federation(tmp_path, edit=use_own_keys, is_trial=False)
    federation.finish_round()
    assert federation.uploads()
    assert "keygen" not in federation.start_output + caplog.text
    assert examine_key(federation)["sound"]
