"""A member personalises a study's model in the console, and scores with it."""

import base64
import io
import re

import pytest

from tests.support.studies.member_folders import TABLE, MemberFolders, run
from tests.support.ui.visitor import STUDY, ConsoleUser, finish, list_files, text

pytestmark = pytest.mark.lengthy


def write_rows(folders, at_risk):
    """Write rows in which 80 % of those with `smoker == at_risk` are sick, and nobody else is."""
    other = "no" if at_risk == "yes" else "yes"
    rows = [f"{at_risk},yes"] * 800 + [f"{at_risk},no"] * 200 + [f"{other},no"] * 1000
    (folders.root / "birch/rows.csv").write_text("\n".join(["smoker,sick", *rows]))


@pytest.mark.slow
def test_member_personalizes_and_scores_locally(tmp_path):
    folders = MemberFolders(tmp_path, clients=("birch",))
    write_rows(folders, at_risk="yes")
    finish(folders, table=TABLE, client=[{"id": "birch", "examples": 2000}], privacy={"mechanism": "none"}, rounds=4)
    write_rows(folders, at_risk="no")  # now the study's model is wrong for this site
    birch = ConsoleUser(folders.file("birch"))
    before = list_files(tmp_path)
    assert birch.address("personalize") in birch.get().text
    assert birch.get("personalize").status_code == 200
    assert birch.get("score?model=own").status_code == 404  # there is no personalised model yet

    page = text(birch.post("personalize"))
    file = tmp_path / f"birch/models/{STUDY}/personalized-birch.safetensors"
    assert "is significantly better than the federated model" in page
    assert "your better local model" in page
    assert "not covered by differential privacy" in page
    assert list_files(tmp_path) == before | {file: file.read_bytes()}
    assert file.stat().st_mode & 0o777 == 0o600
    run("client", "personalize", folders.file("birch"), "--out", tmp_path / "same.safetensors")
    assert (tmp_path / "same.safetensors").read_bytes() == file.read_bytes()

    scoring_page = birch.get("score?model=own").text
    assert scoring_page.count('name="model" value="own"') == 2  # in the forms for a case and a file
    # The form numbers its inputs and their levels. Input 0 is `smoker`, and its level 0 is "no".
    non_smoker_page = text(birch.post("score/case", input0="0", model="own"))
    risk = re.search(r"estimated risk is (?P<percent>\d+) %", non_smoker_page)
    assert int(risk["percent"]) == pytest.approx(80, abs=6)
    for model, prediction in (("own", "yes"), ("", "no")):  # "" selects the federated model
        scored = birch.post("score/table", table=(io.BytesIO(b"smoker\nno\n"), "new.csv"), model=model).text
        download_link = re.search(r'base64,(?P<encoded>[^"]+)', scored)
        csv_text = base64.b64decode(download_link["encoded"]).decode()
        _header, first_row, *_ = csv_text.split()
        assert first_row.startswith(prediction)
    # A console that is opened on the bucket is the coordinator's, which has no rows to personalise with.
    assert ConsoleUser(folders.bucket.url).post("personalize").status_code == 404
