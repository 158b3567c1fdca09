"""Encoders are pinned by their digests, embed each row independently, and cache the embeddings in private state."""

import shutil
from itertools import count

import numpy as np
import pytest

pytest.importorskip("transformers")

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Checkpoints, Pace
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import keys
from fedbucket.protocol.errors import TaskError, TrainingPaused
from fedbucket.protocol.settings import read_client, read_federation
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.sums import SUM
from fedbucket.studies.create.trial import federation_from
from fedbucket.table_models.encoder.files import pin_encoder, read_pinned
from fedbucket.table_models.encoder.network import Network
from fedbucket.table_models.encoder.proposal import EncoderRequest
from fedbucket.tables.rows.columns import read_split
from tests.support.learners.tiny_encoders import embed, save_encoder, write_images

pytestmark = pytest.mark.lengthy


def test_embedding_is_independent_of_other_rows(encoders, tmp_path):
    texts = ["calm", "fever " * 500, "a zebra", "", "acute collapse", "\ud800"]
    images = write_images(tmp_path, 2)  # two in each of three classes
    not_images = [tmp_path / "absent.png", encoders["text"] / "config.json"]
    paths = [str(path) for path in images + not_images]
    # These get no embedding: "a zebra", on which the tiny encoder fails, the empty text, and the last two paths.
    for modality, cells, missing in (("text", texts, [2, 3]), ("image", paths, [6, 7])):
        together = embed(encoders[modality], modality, cells)
        assert np.flatnonzero(np.isnan(together).any(axis=1)).tolist() == missing
        np.testing.assert_array_equal(embed(encoders[modality], modality, cells[::-1])[::-1], together)
        np.testing.assert_array_equal([embed(encoders[modality], modality, [cell])[0] for cell in cells], together)


@pytest.mark.parametrize("name", ["config.json", "model.safetensors", "preprocessor_config.json"])
def test_a_copy_is_accepted_unless_one_of_its_files_differs(encoders, tmp_path, name):
    pinned = pin_encoder(str(encoders["image"]), "image", "x")
    copy = tmp_path / "copy"
    shutil.copytree(encoders["image"], copy)
    assert read_pinned(pinned, copy) == read_pinned(pinned, None)
    (copy / name).write_bytes((copy / name).read_bytes() + b" ")
    with pytest.raises(TaskError, match=f"{name}: expected the SHA-256"):
        read_pinned(pinned, copy)


def test_unsafe_or_incomplete_encoders_are_refused(tmp_path):
    pickled = save_encoder(tmp_path / "pickled", "text")
    (pickled / "model.safetensors").rename(pickled / "pytorch_model.bin")
    # The keys are parts of the expected errors. BigBird is not a supported architecture, and the last configuration
    # declares two layers although the weights have only one.
    folders = {
        "safetensors": pickled,
        "remote code": save_encoder(tmp_path / "remote", "text", auto_map={"AutoModel": "own.Model"}),
        "big_bird": save_encoder(tmp_path / "stateful", "text", model_type="big_bird"),
        "lacks encoder.layer.1": save_encoder(tmp_path / "partial", "text", num_hidden_layers=2),
    }
    for reason, folder in folders.items():
        with pytest.raises(TaskError, match=reason):
            embed(folder, "text", [])


def test_a_configuration_cannot_name_a_kernel_to_download(encoders, tmp_path):
    kernel = dict.fromkeys(("attn_implementation", "_attn_implementation"), "nobody/kernel")
    embedding = embed(save_encoder(tmp_path / "kernel", "text", **kernel), "text", ["calm"])
    np.testing.assert_array_equal(embedding, embed(encoders["text"], "text", ["calm"]))


class Function:
    """A client's serverless function, with 20 images in each of three classes.

    Every call starts cold, and its clock advances by a second per embedded row.
    """

    def __init__(self, folder, encoder):
        self.images = write_images(folder / "north", 20)
        federation_from(folder / "skin", [folder / "north"], encoder=EncoderRequest(name=str(encoder)))
        self.settings = read_federation(folder / "skin/federation.toml")
        self.state = MemoryStore(lambda: 0.0)
        Ledger(self.state, "data").open("example", "add-or-remove", bytes(32))
        self.access = SiteAccess(
            read_client(folder / "skin/clients/north.toml"), folder / "skin/clients", state=self.state
        )

    def answer(self, seconds=np.inf):
        """Return the site's sum for round 0, or raise `TrainingPaused` after `seconds`."""
        kind = kind_of(self.settings)
        ticks = count(1)
        pace = Pace(lambda: next(ticks), stop_after=seconds)
        checkpoints = Checkpoints(
            self.state, "skin", round_=0, training=lambda: {}, pace=pace, started_at=0, is_open=lambda: True
        )
        assignment = Assignment(
            self.access.client.agreement[0], self.settings, 0, kind.initial_model(), None, checkpoints
        )
        return kind.open_site(self.access).update(assignment).difference[SUM]


@pytest.fixture
def embedded(monkeypatch):
    """The contents that the encoder is given."""
    contents = []
    embed_one = Network.embed

    def record_and_embed(self, content):
        contents.append(content)
        return embed_one(self, content)

    monkeypatch.setattr(Network, "embed", record_and_embed)
    return contents


def test_embedding_resumes_without_repeating_rows(encoders, tmp_path, embedded):
    function = Function(tmp_path, encoders["image"])
    for _ in range(2):
        with pytest.raises(TrainingPaused):
            function.answer(seconds=25)
    resumed = function.answer(seconds=25)
    for path in function.images:
        path.write_bytes(path.read_bytes())  # as a new download would
    np.testing.assert_array_equal(function.answer(seconds=1), resumed)
    assert len(embedded) == len(set(embedded)) == 60
    parts = [info.key for info in function.state.list("") if isinstance(keys.parse(info.key), keys.Embeddings)]
    assert len(parts) == 3  # the first three calls saved 25, 25 and 10 embeddings
    assert all(key.startswith("skin/checkpoints/") for key in parts)
    function.state.remove(parts[0])
    function.state.remove(parts[1])
    function.state.create(parts[1], b"damaged")
    np.testing.assert_array_equal(function.answer(), resumed)
    assert len(embedded) == 110  # the two lost parts had 25 images each


def test_a_renamed_and_relabelled_image_stays_in_its_set(encoders, tmp_path):
    function = Function(tmp_path, encoders["image"])
    site = tmp_path / "north"

    def read_held_out():
        paths = read_split(site, function.settings.table).held_out.values["image"]
        return {(site / path).read_bytes() for path in paths}

    before = read_held_out()
    for number, path in enumerate(function.images):
        path.rename(site / "red" / f"moved-{number}.png")
    assert 0 < len(before) < 30
    assert read_held_out() == before


def test_erased_or_damaged_image_affects_no_other(encoders, tmp_path):
    function = Function(tmp_path, encoders["image"])
    moves = []
    before = function.answer()
    for number, path in enumerate(function.images):
        if number % 2:
            path.write_bytes(b"damaged")
            after = function.answer()
            path.unlink()
            np.testing.assert_allclose(function.answer(), after, atol=1e-9)
        else:
            path.unlink()
            after = function.answer()
        moves.append(np.linalg.norm(after - before))
        before = after
    assert set(np.round(moves, 2)) == {0.0, 1.0}  # a held-out image moves the sum by 0, and a training image by 1
    assert not before.any()
