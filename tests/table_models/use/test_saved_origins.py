"""A member's saved model states its earlier training."""

import pytest

import fedbucket
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import Origin
from tests.support.studies.member_folders import TABLE, MemberFolders, run, text

pytestmark = pytest.mark.lengthy

NETWORK = {"table": TABLE | {"model": "mlp", "holdout": "divided"}, "rounds": 1}
UNKNOWN = "any earlier training is unknown"


def save_model(folder, origin):
    grove = MemberFolders(folder)
    grove.start("plain", privacy={"mechanism": "none"}, **NETWORK)
    grove.start(**NETWORK)
    grove.bucket.create(str(keys.Origin("grove.first")), origin.to_bytes())
    grove.approve("alder", "first")
    grove.approve("birch", "first")
    grove.step(times=3)
    model = folder / "alder/models/grove.first/model.safetensors"
    assert model.read_bytes() == grove.bucket.read(str(keys.Model("grove.first", 1)))
    return model


def test_a_void_guarantee_stays_with_the_model(tmp_path):
    model = save_model(tmp_path, Origin(source="final", study="grove.plain"))
    assert "the model has no guarantee" in fedbucket.load(model).privacy
    assert "the model has no guarantee" in text(run("predict", model.parent, tmp_path / "alder/rows.csv"))


def test_only_the_models_own_record_gives_a_plain_epsilon(tmp_path):
    model = save_model(tmp_path, Origin(source="task"))
    assert "this study's rounds" not in fedbucket.load(model).privacy
    origins = model.with_name("model.origins.json")
    for content in ("{", f'{{"earlier_training": null, "model_sha256": "{"0" * 64}"}}'):
        origins.write_text(content)
        assert UNKNOWN in fedbucket.load(model).privacy
    origins.unlink()
    assert UNKNOWN in fedbucket.load(model).privacy
