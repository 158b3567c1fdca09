"""Decoding image files, and reading a folder of images as a table."""

from io import BytesIO

import numpy as np
import pytest
from PIL import Image

from fedbucket.protocol.errors import UnreadableInput
from fedbucket.table_models.encoder import images
from fedbucket.table_models.encoder.images import decode_image, read_image_file
from fedbucket.tables.formats.sources import read_names, read_raw

GREY = np.arange(0, 240, 10, dtype=np.uint8).reshape(4, 6)
GREY_16_BIT = GREY.astype(np.uint16) * (65535 // 255)


def encode(image, form="PNG", **options):
    buffer = BytesIO()
    image.save(buffer, form, **options)
    return buffer.getvalue()


@pytest.mark.parametrize(
    "data",
    [
        encode(Image.fromarray(GREY)),
        encode(Image.fromarray(GREY).convert("P")),
        encode(Image.fromarray(GREY).convert("RGBA")),
        encode(Image.fromarray(GREY_16_BIT)),
        encode(Image.fromarray(GREY_16_BIT), "TIFF"),
        encode(Image.fromarray(GREY).convert("CMYK"), "JPEG", quality=100),
    ],
    ids=["grey", "palette", "alpha", "16-bit", "16-bit TIFF", "CMYK"],
)
def test_every_form_of_one_picture_gives_the_same_pixels(data):
    np.testing.assert_allclose(np.asarray(decode_image(data), float), np.dstack([GREY] * 3), atol=2)


def test_exif_rotation_is_applied_and_transparency_is_white():
    exif = Image.Exif()
    exif[0x0112] = 6  # the Orientation tag: rotate by 90° clockwise for display
    rotated = encode(Image.fromarray(np.rot90(GREY)), "JPEG", quality=100, exif=exif)
    np.testing.assert_allclose(np.asarray(decode_image(rotated), float)[..., 0], GREY, atol=2)
    alpha = np.where(GREY < 100, 0, 255).astype(np.uint8)
    transparent = np.dstack([GREY, alpha])
    pixels = np.asarray(decode_image(encode(Image.fromarray(transparent))))[..., 0]
    np.testing.assert_array_equal(pixels, np.where(GREY < 100, 255, GREY))


def test_damaged_and_oversized_files_are_unreadable(tmp_path, monkeypatch):
    whole = encode(Image.fromarray(GREY))
    for data in (b"", b"text", whole[:50]):
        with pytest.raises(UnreadableInput, match="damaged"):
            decode_image(data)
    monkeypatch.setattr(images, "MAX_PIXELS", GREY.size - 1)
    with pytest.raises(UnreadableInput, match="pixels"):
        decode_image(whole)
    with (tmp_path / "large.png").open("wb") as file:
        file.truncate(images.MAX_BYTES + 1)
    for name in ("large.png", "absent.png", "", "a\0b", "x" * 5000):
        with pytest.raises(UnreadableInput):
            read_image_file(tmp_path / name)


def test_folder_without_a_manifest_lists_paths_and_classes(tmp_path):
    for name in ("cat/b.JPG", "cat/visit/a.png", "dog/c.png", "dog/notes.txt", "dog/._c.png", ".cache/d.png", "e.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "dog/loop").symlink_to(tmp_path)
    (block,) = read_raw(tmp_path, ["image", "class"])
    assert block.columns["image"].texts() == ["cat/b.JPG", "cat/visit/a.png", "dog/c.png", "e.png"]
    assert block.columns["class"].texts() == ["cat", "cat", "dog", ""]
    (tmp_path / "manifest.csv").write_text("file,label\ne.png,cat\n")
    assert read_names(tmp_path) == ["file", "label"]
