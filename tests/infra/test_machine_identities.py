"""`admit --identity`: a site on its own machine, with a coordinator in a cloud."""

import pytest

from fedbucket.deployment.cloud.machine_identities import make_machine_card
from fedbucket.protocol.errors import SettingsError
from tests.infra.clouds import INVITE
from tests.infra.terraform_stand_in import TENANT, UUID

pytestmark = pytest.mark.lengthy

USER = "user:it@vale.example"


@pytest.mark.slow
def test_a_machine_keeps_its_access_until_it_is_removed(cloud):
    cloud.run("parent", f"{INVITE} --auto-approve")
    cloud.join("vale")
    admit = f"admit {cloud.card('vale')} --auto-approve"
    assert "--identity vale=" in cloud.run("parent", admit)
    assert cloud.granted == []
    assert "application-default login" in cloud.run("parent", f"admit --identity vale={USER} --auto-approve")
    cloud.run("parent", admit)
    assert cloud.granted == ["vale"]
    assert cloud.terraform_root().read_card("vale")["machine"] == USER
    cloud.run("parent", "admit --remove vale --auto-approve")
    assert cloud.granted == []


def test_a_wrong_identity_admits_nobody(cloud):
    cloud.run("parent", f"{INVITE} --auto-approve")
    cloud.join("vale")
    cloud.deploy_lyon()
    admit = f"admit {cloud.card('vale')} {cloud.card('lyon')} --auto-approve --identity"
    problems = {
        "vale=allUsers": "user:EMAIL",
        f"nobody={USER}": "a member's id",
        f"lyon={USER}": "has cloud functions",
        "vale=serviceAccount:lyon-run@project.iam.gserviceaccount.com": "share an identity",
    }
    for option, problem in problems.items():
        assert problem in cloud.run("parent", f"{admit} {option}", status=1)
    assert cloud.members.members == ()


@pytest.mark.parametrize("identity", [f"user:{UUID}", f"servicePrincipal:{UUID}", f"application:{TENANT}/{UUID}"])
def test_an_entra_identity_suits_only_azure(identity):
    assert make_machine_card("az://office/parent", "vale", identity)["machine"] == identity
    for parent in ("gs://parent", "s3://parent"):
        with pytest.raises(SettingsError, match="--identity"):
            make_machine_card(parent, "vale", identity)
