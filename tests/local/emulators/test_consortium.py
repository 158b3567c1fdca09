"""A consortium runs several studies on emulated cloud functions, which are never restarted.

Sites in Azure approve the studies without access to the coordinator's bucket in Google Cloud.
"""

import shutil
import tomllib

import pytest

import emulation
from emulation.consortium import MEMBERS, STUDIES, StudySetup, run_consortium
from fedbucket.client.data import with_any_names
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.stores import open_store
from tests.support.studies.member_folders import run


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.skipif(emulation.find_azurite() is None, reason="Azurite is not installed: make azurite")
def test_relayed_members_run_several_studies_without_restart(tmp_path):
    studies = STUDIES | {"readmission": f"{STUDIES['readmission']} --statistics --set privacy.epsilon=4"}  # few rounds
    outcome = run_consortium(tmp_path / "run", studies)
    # The reason "rounds" means that a study has completed all of its rounds.
    assert {study: ending.reason for study, ending in outcome.endings.items()} == dict.fromkeys(STUDIES, "rounds")
    assert len({ending.sha256 for ending in outcome.endings.values()}) == 3
    assert outcome.processes == 6  # all hosts still run: two per party in Google Cloud, and one per party in Azure
    assert outcome.refused_requests == []
    assert outcome.masking_keys_left == 0
    for client in MEMBERS:
        log = (tmp_path / "run" / client / "functions.log").read_text()
        for event in ("approval_waiting", "study_closed"):
            assert log.count(f'"event_type": "{event}"') >= 3, (client, event)  # at least once per study


@pytest.mark.skipif(emulation.find_azurite() is None, reason="Azurite is not installed: make azurite")
@pytest.mark.slow
def test_image_study_runs_in_the_functions_of_both_clouds(tmp_path):
    pytest.importorskip("transformers")
    from tests.support.learners.tiny_encoders import save_encoder, write_images

    encoder = save_encoder(tmp_path / "encoder", "image")
    write_images(tmp_path / "pilot", 30, seed=9)
    run("new", tmp_path / "skin", "--images", "--encoder", encoder, "--from", tmp_path / "pilot")
    draft = tomllib.loads((tmp_path / "skin/federation.toml").read_text()) | {"rounds": 1}
    files = {path.name: path.read_bytes() for path in encoder.iterdir() if path.is_file()}
    shutil.rmtree(encoder)  # so that the functions must read the encoder from their buckets

    def upload(bucket, seed):
        store = with_any_names(open_store(bucket))
        for path in write_images(tmp_path / str(seed), 30, seed):
            store.create(f"skin/{path.parent.name}/Läsion ({path.stem}).png", path.read_bytes())
        for name, content in files.items():
            store.create(f"models/{name}", content)
        return {"data": f"{bucket}/skin/", "encoder": f"{bucket}/models"}

    studies = {"skin": "federation.toml --purpose 'Classify lesions' --secure-aggregation"}
    outcome = run_consortium(tmp_path / "run", studies, StudySetup(draft, upload, encoders=True))
    assert outcome.endings["skin"].reason == "rounds"
    for client in MEMBERS:
        # The functions mirror the bucket's folder with an empty file per image. A sweep may have deleted these files.
        mirror = tmp_path / "run" / client / "data"
        image_sizes = [path.stat().st_size for path in mirror.rglob("*.png")]
        assert not any(image_sizes), "the functions must not keep an image on disk"
        assert "no usable" not in (tmp_path / "run" / client / "functions.log").read_text()


def test_a_folder_with_other_files_is_not_removed(tmp_path):
    (tmp_path / "notes.txt").touch()
    with pytest.raises(RunStopped, match="--out"):
        run_consortium(tmp_path)
    assert (tmp_path / "notes.txt").exists()
