"""A cloud function reads images and encoders from a member's bucket, on cold instances and with a time limit."""

from contextlib import suppress
from itertools import count
from pathlib import Path
from tempfile import mkdtemp

import numpy as np
import pytest

pytest.importorskip("transformers")

import emulation
from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Checkpoints, Pace
from fedbucket.client.data import with_any_names
from fedbucket.client.input_checks import check_data
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied, StoreUnavailable, TaskError, TrainingPaused, VersionMismatch
from fedbucket.protocol.settings import FederationSettings, read_client, read_federation, validate
from fedbucket.protocol.stores import exists, open_store
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.sums import SUM
from tests.support.learners.tiny_encoders import save_encoder, write_images
from tests.support.studies.member_folders import run
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy
_PREFIXES = count()


@pytest.fixture(scope="module")
def bucket():
    with emulation.gcs() as variables, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        make_bucket("gs://photos")
        yield with_any_names(open_store("gs://photos"))


@pytest.fixture
def downloads(monkeypatch):
    """The names of the images that are read from a bucket."""
    names = []
    read_into = CloudStore.read_into

    def counted(store, key, *more):
        if key.endswith(".png"):
            names.append(key)
        return read_into(store, key, *more)

    monkeypatch.setattr(CloudStore, "read_into", counted)
    return names


class CloudFunction:
    """A client's cloud function with 60 images in a bucket.

    Every call starts with an empty local cache, and the simulated clock advances by one second per image.
    """

    def __init__(self, folder, encoder, bucket):
        self.folder = folder
        self.bucket = bucket
        self.prefix = f"our skin {next(_PREFIXES)}/"
        self.paths = []
        for path in write_images(folder / "north", 20):  # 20 for each of three classes
            self.paths.append(f"{path.parent.name}/Läsion ({path.stem}).png")
            bucket.create(self.prefix + self.paths[-1], path.read_bytes())
        run("new", folder / "skin", "--images", "--encoder", encoder, "--from", folder / "north")
        self.settings = read_federation(folder / "skin/federation.toml")
        self.state = MemoryStore(lambda: 0.0)
        Ledger(self.state, "data").open("example", "add-or-remove", bytes(32))
        self.client = read_client(folder / "skin/clients/north.toml").model_copy(
            update={"data": f"gs://photos/{self.prefix}"}
        )

    def change_table(self, **changes):
        content = self.settings.model_dump(mode="json")
        content |= {"rounds": 1, "table": content["table"] | changes}
        self.settings = validate(FederationSettings, content, "test")

    def open_site(self, is_deployed=True):
        cache = Path(mkdtemp(dir=self.folder))
        access = SiteAccess(self.client, self.folder, cache, is_deployed=is_deployed, state=self.state)
        return kind_of(self.settings).open_site(access)

    def answer(self, seconds=np.inf, is_deployed=True):
        """Return the sums of round 0, or raise TrainingPaused if they take longer than `seconds`."""
        ticks = count(1)
        pace = Pace(lambda: next(ticks), stop_after=seconds)
        checkpoints = Checkpoints(
            self.state, "skin", round_=0, training=lambda: {}, pace=pace, started_at=0, is_open=lambda: True
        )
        model = kind_of(self.settings).initial_model()
        assignment = Assignment(self.client.agreement[0], self.settings, 0, model, None, checkpoints)
        return self.open_site(is_deployed).update(assignment).difference[SUM]

    def answer_from_full_copy(self):
        """Return the reference result: the sums of a local run, which first downloads all images."""
        return self.answer(is_deployed=False)


@pytest.fixture
def function(tmp_path, encoders, bucket):
    return CloudFunction(tmp_path, encoders["image"], bucket)


@pytest.mark.parametrize("kind", ["secret", "persons"])
def test_cold_instances_resume_and_download_each_image_once(function, downloads, kind):
    """`kind` selects how images are held out: by their content, or by patient."""
    if kind == "persons":
        rows = []
        for number, path in enumerate(function.paths):
            label = Path(path).parent.name
            patient = f"P{number // 2}"  # two images per patient
            rows.append(f"./{path},{label},{patient}")
        manifest = "\n".join(["image,class,patient", *rows, "gone.png,red,P0"])
        function.bucket.create(f"{function.prefix}manifest.csv", manifest.encode())
    changes = {"persons": {"person": "patient"}}
    function.change_table(**changes.get(kind, {}))
    for download_count in (25, 50):
        with pytest.raises(TrainingPaused):
            function.answer(seconds=25)
        assert len(downloads) == download_count
    resumed = function.answer(seconds=25)
    np.testing.assert_array_equal(function.answer(seconds=1), resumed)  # the private state now has every embedding
    image_keys = [function.prefix + path for path in function.paths]
    assert sorted(downloads) == sorted(image_keys)
    # No image's content remains in a local cache.
    assert not any(path.stat().st_size for path in function.folder.glob("tmp*/**/*.png"))
    np.testing.assert_array_equal(function.answer_from_full_copy(), resumed)


def test_changed_images_are_reloaded_and_erased_ones_dropped(function, downloads):
    before = function.answer()
    replaced, copied, *erased = (function.prefix + path for path in function.paths[:14])
    content = function.bucket.read(copied)
    for name in erased:  # many, because a held-out image is not in these sums
        function.bucket.remove(name)
    function.bucket.remove(replaced)
    added = {
        replaced: content,
        f"{function.prefix}red/damaged.png": b"no image",
        f"{function.prefix}red/empty.png": b"",
    }
    for name, data in added.items():
        function.bucket.create(name, data)
    downloads.clear()
    after = function.answer()
    np.testing.assert_array_equal(function.answer(), after)
    non_empty_keys = [name for name, data in added.items() if data]
    assert sorted(downloads) == sorted(non_empty_keys)
    assert not np.array_equal(after, before)
    np.testing.assert_array_equal(function.answer_from_full_copy(), after)
    for info in function.bucket.list(function.prefix):
        function.bucket.remove(info.key)
    assert not function.answer().any()


def test_statistics_on_the_classes_download_no_image(function, downloads):
    function.change_table(model="statistics")
    total = function.answer()
    assert downloads == []
    np.testing.assert_array_equal(function.answer_from_full_copy(), total)


def test_as_many_images_are_held_out_as_in_a_full_copy(function):
    held_out = function.open_site().split.held_out
    held_out_of_full_copy = function.open_site(is_deployed=False).split.held_out
    assert len(held_out) == len(held_out_of_full_copy)
    assert 0 < len(held_out) < len(function.paths) / 2


@pytest.mark.parametrize("error", [VersionMismatch, StoreUnavailable, AccessDenied])
def test_failed_download_loses_no_work(function, downloads, monkeypatch, error):
    expected = function.answer_from_full_copy()
    read_into = CloudStore.read_into
    # Discard the saved work, so that the next call has to download every image.
    for info in function.state.list(keys.working_files("skin")):
        function.state.remove(info.key)
    downloads.clear()

    def failing(store, key, *more):
        if key == function.prefix + function.paths[30]:
            raise error(key)
        return read_into(store, key, *more)

    with monkeypatch.context() as patch:
        patch.setattr(CloudStore, "read_into", failing)
        answered = None
        with suppress(StoreUnavailable, AccessDenied):
            answered = function.answer()
    # An image that was replaced during the download is skipped. The other errors fail the round.
    if error is VersionMismatch:
        assert answered is not None
    else:
        assert answered is None
    np.testing.assert_array_equal(function.answer(), expected)
    assert len(downloads) == 60  # each image once, over both calls


def test_data_check_sees_the_same_objects_as_the_rounds(function):
    assert check_data(function.client, function.folder).sound is True
    function.bucket.create("hidden/.DS_Store", b"x")
    assert check_data(function.client.model_copy(update={"data": "gs://photos/hidden"}), Path()).sound is False
    single = {"data": f"gs://photos/{function.prefix}{function.paths[0]}"}
    assert check_data(function.client.model_copy(update=single), Path()).sound is True


@pytest.mark.parametrize("subfolder", ["", "encoder/"])
def test_the_encoder_is_taken_from_the_bucket_and_checked(function, encoders, subfolder):
    expected = function.answer()
    for name in ("models", "wrong"):
        for path in filter(Path.is_file, encoders["image"].iterdir()):
            content = path.read_bytes()
            if name == "wrong":
                content += b" "
            function.bucket.create(f"{name} {function.prefix}{subfolder}{path.name}", content)
    function.client = function.client.model_copy(update={"encoder": f"gs://photos/models {function.prefix}"})
    np.testing.assert_array_equal(function.answer(), expected)
    for name, message in (("wrong", "that the study pins"), ("absent", "found no config.json")):
        function.client = function.client.model_copy(update={"encoder": f"gs://photos/{name} {function.prefix}"})
        with pytest.raises(TaskError, match=message):
            function.open_site().load_pretrained()


def test_member_is_ready_only_after_loading_the_encoder(tmp_path, caplog):
    parties = Parties(tmp_path)
    encoder = save_encoder(tmp_path / "encoder", "image")
    write_images(tmp_path / "north/images", 20)
    parties.run("parent", f"new skin --images --encoder {encoder} --from ../north/images")
    parties.parent("invite skin/federation.toml --name cardio")
    # North expects the encoder in its folder "copy", which does not exist until the rename below.
    parties.run("north", f"join {parties.invitation} --id north --data images --budget 10 --encoder copy")
    parties.parent(f"admit {parties.card('north')}")
    parties.parent("start skin/federation.toml --purpose why")
    approved = parties.run("north", f"approve client.toml --yes --fingerprint {parties.members.fingerprint}")
    assert "once it has built the model" in approved
    decision = str(keys.Decision("cardio.skin", "north"))
    parties.run("north", "client run client.toml --once", status=1)
    assert "cannot load the encoder" in caplog.text
    assert not exists(parties.store, decision)
    encoder.rename(tmp_path / "north/copy")
    parties.run("north", "client run client.toml --once")
    assert b'"ready"' in parties.store.read(decision)
