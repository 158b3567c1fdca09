"""Images and texts through the commands: a local run, predictions, a consortium and packages."""

import csv
import json
import shutil
import subprocess
import sys
from zipfile import ZipFile

import pytest

pytest.importorskip("transformers")

import fedbucket
from fedbucket.client.consortium.tasks import Installed, find_task
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import read_federation
from fedbucket.table_models.encoder.proposal import DEFAULT_ENCODERS
from fedbucket.tables.rows.columns import read_split
from tests.support.learners.tiny_encoders import write_images, write_notes
from tests.support.studies.member_folders import MemberFolders, read_json, run, text

pytestmark = pytest.mark.lengthy
POOR_MODEL_WARNING = "likely to make this model poor"


def read_rows(result):
    return list(csv.DictReader(result.stdout.splitlines()))


def test_image_study_gives_a_model_a_report_and_predictions(encoders, tmp_path):
    sites = [tmp_path / name for name in ("north", "south", "west")]
    out = tmp_path / "run"
    study = tmp_path / "skin"
    for seed, site in enumerate([*sites, tmp_path / "new"]):
        write_images(site, 40, seed)
    for site in (sites[0], tmp_path / "new"):
        (site / "blue/broken.jpg").write_text("no image")
    # Without the option, `new` suggests it.
    assert "--images" in text(run("new", study, "--from", *sites))
    proposed = text(run("new", study, "--images", "--encoder", encoders["image"], "--from", *sites))
    assert POOR_MODEL_WARNING not in proposed
    assert proposed.count("secure aggregation is on") == 1
    checked = read_json("check", study / "clients/north.toml")
    assert checked["fits"] is True
    assert list(checked["unreadable_files"]) == ["blue/broken.jpg"]
    (study / "local.toml").write_text('test = "../new"')
    run("run", study / "federation.toml", "--rounds", 6, "--simulate", "--out", out)
    summary = json.loads((out / "summary.json").read_text())
    assert summary["settings"]["secure_aggregation"] is not None
    south_metrics = summary["by_client"]["south"]["metrics"]
    assert south_metrics["alone"]["accuracy"] > 0.9
    assert south_metrics["pooled"]["accuracy"] > 0.9
    page = (out / "report.html").read_text()
    assert "Calibration" in page
    assert "to centre the embeddings (1), to whiten them (2), to fit (3–8), to calibrate (9" in page
    assert "held-out inputs are not counted here" in page
    predicted = run("predict", out, tmp_path / "new", "--keep", "class")
    rows = {row["image"]: row for row in read_rows(predicted)}
    broken_row = rows.pop("blue/broken.jpg")
    assert set(broken_row.values()) == {"blue/broken.jpg", "blue", ""}  # all but its path and class are empty
    # The folder has 40 images of each of three colours, and the broken file.
    assert "1 of 121 rows have no prediction" in predicted.stderr
    num_correct = sum(row["prediction"] == row["class"] for row in rows.values())
    assert num_correct > 100


def test_the_exact_flow_of_rows_counts_every_empty_text(encoders, tmp_path):
    path = write_notes(tmp_path / "north.csv", 100)
    study = tmp_path / "notes"
    out = tmp_path / "run"
    empty = [f"E{row},50,,{urgent}" for row, urgent in enumerate(["no", "yes"] * 20)]
    path.write_text("\n".join([path.read_text(), *empty]))
    # An empty --person stops `new` from detecting patient_id as the column of persons.
    options = ("--text", "note", "--target", "urgent", "--person", "", "--no-privacy", "--encoder", encoders["text"])
    run("new", study, *options, "--from", path)
    checked = read_json("check", study / "clients/north.toml")
    assert checked["alike"] < 3  # the size of the largest group of identical rows
    run("run", study / "federation.toml", "--rounds", 1, "--simulate", "--out", out)
    flow = json.loads((out / "summary.json").read_text())["row_flow"]["counts"]
    counts = {category: round(count["value"]) for category, count in flow.items()}
    assert counts["incomplete"] == 40
    assert sum(counts.values()) == 140
    # "trained" counts all training rows, plus the held-out rows with an empty text. "usable_rows" counts only the
    # training rows that have a text. The difference is therefore all 40 empty texts.
    assert checked["trained"] - checked["usable_rows"] == 40
    assert checked["held_out"] == counts["held_out"]


def test_manifest_makes_the_person_the_privacy_unit(encoders, tmp_path):
    """A manifest is a CSV file that lists images. Its 120 images belong to 30 persons, too few for the noise."""
    paths = write_images(tmp_path / "files", 40)
    lines = [f"{path.relative_to(tmp_path)},P{row % 30},{path.parent.name}" for row, path in enumerate(paths)]
    manifest = tmp_path / "north.csv"
    manifest.write_text("\n".join(["file,person,colour", *lines]))
    assert POOR_MODEL_WARNING in text(
        run("new", tmp_path / "skin", "--images", "--encoder", encoders["image"], "--from", manifest, "--person=person")
    )
    settings = read_federation(tmp_path / "skin/federation.toml")
    assert settings.guarantee.unit == "person"
    assert settings.table.person == "person"
    assert settings.table.inputs == ["file"]
    split = read_split(manifest, settings.table, per_person=True)
    total_weight = sum(rows.weights.sum() for rows in split)
    assert total_weight == pytest.approx(30)  # each person's rows weigh 1 in total
    client = tmp_path / "skin/clients/north.toml"
    out = tmp_path / "run"

    altered_encoder = shutil.copytree(encoders["image"], tmp_path / "copy")
    (altered_encoder / "model.safetensors").write_bytes(b"other")
    altered_client = client.with_suffix(".txt")
    altered_client.write_text(f"encoder = '../../copy'\n{client.read_text()}")
    refused = run("check", altered_client)
    assert refused.exit_code == 1
    assert "expected the SHA-256" in text(refused)
    assert POOR_MODEL_WARNING in text(
        run("run", tmp_path / "skin/federation.toml", "--rounds", 1, "--simulate", "--out", out)
    )
    for source in (manifest, tmp_path / "files"):
        scored = read_rows(run("predict", out, source))
        assert len(scored) == 120
        assert all(row["prediction"] for row in scored)


@pytest.mark.slow
def test_consortium_classifies_texts_with_local_encoders(encoders, tmp_path):
    grove = MemberFolders(tmp_path)
    original = shutil.copytree(encoders["text"], tmp_path / "original")
    files = []
    for seed, name in enumerate(("alder", "birch")):
        files.append(write_notes(tmp_path / name / "rows.csv", 700, seed))
    options = ("--text", "Note", "--target", "urgent", "--person", "", "--include", "age >= 18", "--encoder", original)
    run("new", tmp_path / "notes", *options, "--from", *files)
    # A target with too many rare values is refused.
    assert "classes in 'age'" in text(
        run("new", tmp_path / "ages", "--text", "note", "--target", "age", "--from", files[0])
    )
    # The encoder leaves the path that the study records, so each site must name its local copy.
    copy = original.rename(tmp_path / "copy")
    for path in (*tmp_path.glob("*/client.toml"), *tmp_path.glob("*/function.toml")):
        # `multiline` is needed because some notes contain line breaks.
        path.write_text(f"encoder = '../copy'\nfile = {{ multiline = true }}\n{path.read_text()}")
    settings = grove.start(table=read_federation(tmp_path / "notes/federation.toml").table.model_dump(mode="json"))
    assert "frozen encoder" in text(grove.approve("alder"))
    grove.approve("birch")
    grove.step(12)
    sites_with_embeddings = [path.relative_to(tmp_path).parts[0] for path in tmp_path.glob("*/state/**/embeddings/*")]
    # Alder has deleted its embeddings. Birch runs as a cloud function, which lacks the permission to delete them.
    assert set(sites_with_embeddings) == {"birch"}
    scores = read_json("client", "evaluate", grove.file("alder"))
    assert min(scores[model]["metrics"]["auc"] for model in ("federated", "alone")) > 0.8
    # `verify` needs no encoder library. A None in sys.modules makes importing that module fail.
    without_torch = "import sys; sys.modules.update(torch=None, transformers=None, PIL=None)"
    verify = [
        sys.executable,
        "-c",
        f"{without_torch}; from fedbucket.ui.cli import main; main()",
        "verify",
        "--parent",
        grove.bucket.url,
    ]
    subprocess.run(verify, check=True, capture_output=True)
    last_model_file = max((tmp_path / "parent/grove/public/first/models").iterdir())
    model = fedbucket.load(last_model_file)
    assert model.evaluation.metrics["auc"].value > 0.7
    notes = {"note": ["calm stable routine fine calm fine", "acute fever bleeding collapse acute fever", None]}
    with pytest.warns(UserWarning, match="1 of 3 rows have no prediction"):
        assert model.with_encoder(copy).predict(notes).tolist() == ["no", "yes", ""]
    assert len(read_rows(run("predict", grove.file("alder"), files[0]))) == 700
    for installed in (Installed(tasks={}, has_torch=False), Installed(tasks={}, has_torch=True, lacks_encoders=True)):
        with pytest.raises(ConsentRefused, match="--encoders"):
            find_task(installed, settings)


def test_only_the_client_package_has_encoder_libraries(tmp_path):
    assert run("package", "gcp", "--encoders", "--out", tmp_path).exit_code == 0
    for side in ("client", "parent"):
        with ZipFile(tmp_path / f"gcp-{side}.zip") as package:
            requirements = package.read("requirements.txt").decode()
        for library in ("torch", "transformers", "pillow"):
            if side == "client":
                assert library in requirements
            else:
                assert library not in requirements


def test_default_text_encoder_matches_transformers():
    import torch
    from transformers import AutoModel, AutoTokenizer

    from tests.support.learners.tiny_encoders import embed

    name = DEFAULT_ENCODERS["text"]
    note = "Chest pain since this morning."
    with torch.no_grad():
        tokens = AutoTokenizer.from_pretrained(name)(note, return_tensors="pt")
        outputs = AutoModel.from_pretrained(name)(**tokens)
    (token_vectors,) = outputs.last_hidden_state
    expected = token_vectors.mean(0).numpy()
    (embedding,) = embed(name, "text", [note])
    assert embedding == pytest.approx(expected, abs=1e-4)


@pytest.mark.slow
def test_copies_of_an_image_are_reported_and_stay_in_one_set(encoders, tmp_path):
    site = tmp_path / "north"
    for path in write_images(site, 30):
        shutil.copy(path, site / "red" / f"copy of {path.parent.name} {path.name}")
    proposed = text(run("new", tmp_path / "skin", "--images", "--encoder", encoders["image"], "--from", site))
    assert "90 identical copies" in proposed
    assert "90 identical copies" in text(run("check", tmp_path / "skin/clients/north.toml"))
    split = read_split(site, read_federation(tmp_path / "skin/federation.toml").table)

    def read_images(rows):
        return {(site / path).read_bytes() for path in rows.values["image"]}

    trained = read_images(split.training)
    held_out = read_images(split.held_out)
    assert held_out
    assert not trained & held_out
    run("run", tmp_path / "skin/federation.toml", "--rounds", 2, "--no-baselines", "--out", tmp_path / "run")
    assert (tmp_path / "run/summary.json").exists()
    assert not list(tmp_path.glob("run/private/**/embeddings/*"))


def test_image_classes_that_differ_between_sites_get_a_warning(encoders, tmp_path):
    sites = [tmp_path / "north", tmp_path / "south"]
    for seed, site in enumerate(sites):
        write_images(site, 25, seed)
    for folder in list(sites[1].iterdir()):
        folder.rename(folder.with_name(f"dark-{folder.name}"))
    proposed = run("new", tmp_path / "skin", "--images", "--encoder", encoders["image"], "--from", *sites)
    assert "no value in both" in text(proposed)
