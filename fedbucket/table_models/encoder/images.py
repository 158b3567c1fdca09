"""Read and decode image files, with the orientation and colours that an image viewer would show."""

import warnings
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import UnreadableInput
from fedbucket.tables.formats.limits import MAX_IMAGE
from fedbucket.tables.formats.raw import require_library

if TYPE_CHECKING:
    from PIL.Image import Image

MAX_BYTES = MAX_IMAGE
MAX_PIXELS = 50_000_000
_FORMATS = ("JPEG", "PNG", "BMP", "WEBP", "TIFF")
_WHITE = 255
_SCALE_16_TO_8_BITS = np.float32(65_535 / 255)


def require_pillow() -> None:
    """Raise TaskError unless images can be decoded here."""
    name_in_error = Path("images")  # the check concerns no particular file
    require_library(name_in_error, "PIL", "encoders")  # the extra "encoders" installs Pillow


def read_image_file(path: Path) -> bytes:
    """Return a file's content; raises UnreadableInput."""
    try:
        if not path.is_file():
            raise UnreadableInput("is not a file")
        if path.stat().st_size > MAX_BYTES:
            raise UnreadableInput(f"is larger than {MAX_BYTES // 2**20} MiB")
        return path.read_bytes()
    except (OSError, ValueError) as error:
        raise UnreadableInput(f"cannot be read: {getattr(error, 'strerror', error)}") from error


def decode_image(data: bytes) -> "Image":
    """Decode an image's first frame to RGB; raises UnreadableInput.

    The EXIF orientation is applied, transparent areas become white, and 16-bit pixels are scaled to 8 bits.
    """
    from PIL import Image, ImageOps

    too_large = UnreadableInput(f"has more than {MAX_PIXELS // 10**6} million pixels")
    try:
        with warnings.catch_warnings(action="ignore"), Image.open(BytesIO(data), formats=_FORMATS) as image:
            if image.width * image.height > MAX_PIXELS:
                raise too_large
            return _to_rgb(ImageOps.exif_transpose(image))
    except UnreadableInput:  # keep its message, which the last clause would replace
        raise
    except Image.DecompressionBombError as error:
        raise too_large from error
    except Exception as error:  # decoders raise many types, and no file may stop a round
        raise UnreadableInput(f"is damaged, or not one of {', '.join(_FORMATS)}") from error


def to_square(image: "Image", side: int) -> NDArray[np.uint8]:
    """Return the whole image resized to shape (side, side, 3). Nothing is cropped."""
    from PIL import Image

    return np.asarray(image.resize((side, side), Image.Resampling.BICUBIC))


def _to_rgb(image: "Image") -> "Image":
    from PIL import Image

    if image.mode in ("I", "F"):
        raise UnreadableInput("has 32-bit or signed pixels, whose range is not known: save it with 8 or 16 bits")
    if image.mode.startswith("I;16"):  # Pillow's own conversion would clip at 255
        values = np.asarray(image)
        grey = np.rint(values / _SCALE_16_TO_8_BITS).astype(np.uint8)
        if "transparency" in image.info:  # the file declares one grey value transparent
            grey[values == image.info["transparency"]] = _WHITE
        return Image.fromarray(grey).convert("RGB")
    if not image.has_transparency_data:
        return image.convert("RGB")
    background = Image.new("RGBA", image.size, "white")
    return Image.alpha_composite(background, image.convert("RGBA")).convert("RGB")
