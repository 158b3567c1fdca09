"""Settings read from a text encoder's files: its writing systems, token limit and prompt."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest

from fedbucket.table_models.use.site_format import complete_declaration
from fedbucket.tables.formats.sources import Source, read_raw

pytest.importorskip("transformers")

from huggingface_hub import hf_hub_download

from fedbucket.protocol.settings import read_federation
from fedbucket.table_models.encoder.files import pin_encoder, read_pinned
from fedbucket.table_models.encoder.network import Network
from fedbucket.table_models.encoder.proposal import DEFAULT_ENCODERS
from fedbucket.table_models.encoder.scripts import MULTILINGUAL_ENCODER, warn_of_script
from tests.support.learners.tiny_encoders import save_encoder, write_notes
from tests.support.studies.member_folders import read_json, run, text

pytestmark = pytest.mark.lengthy
OTHER_SCRIPTS = {
    "Cyrillic": "Пациент жалуется на боль, CRP 12",
    "Greek": "Ο ασθενής έχει πυρετό",
    "Arabic": "المريض يعاني من الحمى",
    "Hebrew": "למטופל יש חום",
    "Devanagari": "रोगी को बुखार है",
    "Thai": "ผู้ป่วยมีไข้",
    "Korean": "환자는 열이 있습니다",
    "Chinese": "病人发烧三天",
    "Japanese": "かんじゃは熱があります",
}
LATIN = ["The patient has a fever", "Fièvre à 39 °C, β-bloquant 5 µg", "12 345 ☺", ""]


def read_tokenizer(name):
    return json.loads(Path(hf_hub_download(name, "tokenizer.json")).read_bytes())


@pytest.mark.parametrize("encoder", [DEFAULT_ENCODERS["text"], "openai-community/gpt2"])
def test_english_encoder_warns_of_other_scripts(encoder):
    tokenizer = read_tokenizer(encoder)
    for script, note in OTHER_SCRIPTS.items():
        large_site = LATIN * 100
        small_site = [note, *LATIN]
        warning = warn_of_script(encoder, tokenizer, [large_site, small_site])
        assert script in warning
        assert MULTILINGUAL_ENCODER in warning
    # A single Greek note among a site's 41 notes is too rare for a warning.
    assert warn_of_script(encoder, tokenizer, [[*LATIN * 10, OTHER_SCRIPTS["Greek"]]]) is None


def test_the_multilingual_encoder_gets_no_warning():
    sites = [LATIN, *([note] for note in OTHER_SCRIPTS.values())]
    assert warn_of_script(MULTILINGUAL_ENCODER, read_tokenizer(MULTILINGUAL_ENCODER), sites) is None


def test_new_and_check_warn_and_the_study_keeps_the_prompt(tmp_path):
    encoder = save_encoder(tmp_path / "encoder", "text")
    prompts = {"prompts": {"any": 'a "a": '}, "default_prompt_name": "any"}
    (encoder / "config_sentence_transformers.json").write_text(json.dumps(prompts))
    north = write_notes(tmp_path / "north.csv", 100)
    south = tmp_path / "south.csv"
    note = OTHER_SCRIPTS["Cyrillic"]
    rows = [f'S{row},50,"{note}",{urgent}' for row, urgent in enumerate(["no", "yes"] * 50)]
    south.write_text("\n".join(["patient_id,age,note,urgent", *rows]), "utf-8")
    options = ["--text", "note", "--target", "urgent", "--encoder", encoder]
    assert "Cyrillic" in text(run("new", tmp_path / "notes", *options, "--from", north, south))
    north_check, south_check = read_json("check", tmp_path / "notes/federation.toml")["clients"]
    assert not any("Cyrillic" in warning for warning in north_check["warnings"])
    assert any("Cyrillic" in warning for warning in south_check["warnings"])
    assert read_federation(tmp_path / "notes/federation.toml").table.encoder.prefix == 'a "a": '


@pytest.mark.parametrize(
    ("file", "content", "size", "prefix"),
    [
        ("unused.json", {}, 32, None),
        ("sentence_bert_config.json", {"max_seq_length": 12}, 12, None),
        ("sentence_bert_config.json", {"max_seq_length": 512}, 34, None),
        ("tokenizer_config.json", {"model_max_length": 16}, 16, None),
        ("tokenizer_config.json", {"model_max_length": 1e30}, 32, None),  # how transformers writes "no limit"
        ("config_sentence_transformers.json", {"prompts": {"query": "a ", "passage": "fine "}}, 32, "a "),
        ("config_sentence_transformers.json", {"prompts": {"query": "a ", "document": ""}}, 32, None),
        ("config_sentence_transformers.json", {"prompts": {"query": "a ", "Classification": "fine "}}, 32, "fine "),
    ],
)
def test_new_study_takes_the_encoders_limit_and_prompt(tmp_path, file, content, size, prefix):
    """The tiny encoder has 34 positions. Two are left unused, unless sentence_bert_config.json states a length.

    A prompt for classification is preferred. The prompt for queries is used only if documents or passages have one too.
    """
    folder = save_encoder(tmp_path / "encoder", "text")
    (folder / file).write_text(json.dumps(content))
    encoder = pin_encoder(str(folder), "text", "note")
    assert encoder.size == size
    assert encoder.prefix == prefix
    files = read_pinned(encoder, None)
    plain = encoder.model_copy(update={"prefix": None})
    note = "fever " * 40
    prefixed_note = prefix + note if prefix else note
    expected = Network(plain, files).embed(prefixed_note.encode())
    assert np.array_equal(Network(encoder, files).embed(note.encode()), expected)
    assert b"prefix" not in plain.to_bytes()


@pytest.mark.parametrize("has_ids", [True, False])
def test_notes_to_score_may_contain_line_breaks(encoders, tmp_path, has_ids):
    rows = write_notes(tmp_path / "rows.csv", 200)
    options = ("--text", "note", "--target", "urgent", "--person", "", "--encoder", encoders["text"])
    assert run("new", tmp_path / "notes", *options, "--from", rows).exit_code == 0
    table = read_federation(tmp_path / "notes/federation.toml").table
    notes = ["calm,\nstable", "Total", 'said "fine"', "acute fever\n\nbleeding", "12"]
    lines = [[f"P{number}", note] for number, note in enumerate(notes)]
    with (tmp_path / "new.csv").open("w", newline="") as file:
        csv.writer(file).writerows(line if has_ids else line[1:] for line in [["id", "note"], *lines])
    source = complete_declaration(Source.of(tmp_path / "new.csv", None), table).source
    assert [note for block in read_raw(source, ["note"]) for note in block.columns["note"].texts()] == notes
