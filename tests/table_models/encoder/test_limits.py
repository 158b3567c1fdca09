"""Encoders that could exhaust a member's resources on one row are refused. A missing encoder always fails."""

import base64
import json
import shutil

import pytest

pytest.importorskip("transformers")

from fedbucket.protocol.errors import TaskError
from fedbucket.table_models.encoder.cache import EmbeddingCache
from fedbucket.table_models.encoder.embedder import Embedder
from fedbucket.table_models.encoder.files import pin_encoder
from fedbucket.table_models.encoder.limits import limit_text_length

pytestmark = pytest.mark.lengthy


def replace(old, new, form="String"):
    return {"type": "Replace", "pattern": {form: old}, "content": new}


def normalizer(*steps):
    return {"normalizer": {"type": "Sequence", "normalizers": list(steps)}}


def charsmap(replacement):
    """Return a SentencePiece table with one replacement. Its first four bytes give the size of its trie, here 0."""
    return {"type": "Precompiled", "precompiled_charsmap": base64.b64encode(bytes(4) + replacement.encode()).decode()}


def template(*pieces, special_length=1):
    """Return a post-processor that joins `pieces`. Each SPECIAL piece expands to `special_length` tokens."""
    special = {"x": {"id": "x", "ids": [0] * special_length, "tokens": ["x"] * special_length}}
    return {"post_processor": {"type": "TemplateProcessing", "single": pieces, "pair": [], "special_tokens": special}}


TEXT = {"Sequence": {"id": "A", "type_id": 0}}
SPECIAL = {"SpecialToken": {"id": "x", "type_id": 0}}
# Changes to tokenizer.json that make it invalid, or that leave its time or memory for one text without a safe bound.
TOKENIZERS = {
    "chained replacements": normalizer(replace("Erika Muster", "~"), *[replace("~", "~" * 100)] * 6),
    "one long replacement": normalizer(replace("Erika", "~" * 10**6)),
    "replacements between Unicode steps": normalizer(*[replace("ص", "ﷺ"), {"type": "NFKC"}] * 5),
    "a table of replacements": normalizer(charsmap("~" * 10**4)),
    "an empty pattern": normalizer(replace("", "~")),
    "a backtracking pattern": normalizer(replace("Erika(.*)*x", "", "Regex")),
    "too many steps": normalizer(*[{"type": "BertNormalizer"}] * 17),  # the limit is 16
    "repeated byte levels": {"pre_tokenizer": {"type": "Sequence", "pretokenizers": [{"type": "ByteLevel"}] * 12}},
    "a backtracking split": {"pre_tokenizer": {"type": "Split", "pattern": {"Regex": "(a+)+b"}}},
    "an unknown step": {"normalizer": {"type": "Future"}},
    "a repeated text": template(*[TEXT] * 100),
    "many special tokens": template(TEXT, SPECIAL, special_length=31),  # the limit is 8
    "long words": {"model": {"type": "WordPiece", "vocab": {}, "max_input_chars_per_word": 10**6}},
    "a long unknown token": {"model": {"type": "WordLevel", "vocab": {"?" * 10**5: 0}, "unk_token": "?" * 10**5}},
    "no model": {"model": None},
}


def copy_with_changes(encoders, folder, modality, name, changes):
    """Copy the "text" or "image" encoder, merge `changes` into its JSON file `name`, and return the copy's folder."""
    path = shutil.copytree(encoders[modality], folder / "encoder") / name
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    return str(path.parent)


@pytest.mark.parametrize("changes", TOKENIZERS.values(), ids=TOKENIZERS)
def test_a_tokenizer_without_a_bound_is_refused(encoders, tmp_path, changes):
    with pytest.raises(TaskError, match=r"refused|valid"):
        pin_encoder(copy_with_changes(encoders, tmp_path, "text", "tokenizer.json", changes), "text", "note")


@pytest.mark.parametrize(
    ("modality", "changes"),
    [
        ("text", {"model_type": "albert", "num_hidden_layers": 10**6}),
        ("text", {"intermediate_size": 10**7}),
        ("image", {"image_size": 1024, "patch_size": 1}),
    ],
)
def test_an_encoder_that_is_too_large_is_refused(encoders, tmp_path, modality, changes):
    with pytest.raises(TaskError, match="refused"):
        pin_encoder(copy_with_changes(encoders, tmp_path, modality, "config.json", changes), modality, "note")


def test_a_tokenizer_that_lengthens_texts_reads_fewer_characters():
    plain = {"model": {}} | template(SPECIAL, TEXT, SPECIAL)
    longer = plain | normalizer(replace("~", "~" * 1000), replace(" {2,}", " ", "Regex"))
    assert limit_text_length(plain, size=256) == 20_000  # the limit in characters for any text; `size` is in tokens
    assert limit_text_length(longer, size=256) == 750  # at most 750,000 characters after an expansion by 1,000


@pytest.mark.parametrize("cells", [[], ["calm"]], ids=["no row", "a cached row"])
def test_a_lost_encoder_fails_whatever_the_cache_holds(encoders, tmp_path, cells):
    encoder = pin_encoder(str(encoders["text"]), "text", "note")
    cache = EmbeddingCache()
    Embedder(encoder, folder=None, cache=cache, label="a").embed(cells, tmp_path)
    with pytest.raises(TaskError, match="found no"):
        Embedder(encoder, folder=tmp_path / "gone", cache=cache, label="a").embed(cells, tmp_path)
