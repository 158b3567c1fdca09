"""The `[table.encoder]` section: the frozen, pretrained encoder that turns one column into embeddings."""

import re
from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Sha256, Text, absent_unless_used

MAX_WIDTH = 4096  # the maximum length of an embedding
PREPARATION_ROUNDS = 2  # the rounds that centre and whiten the embeddings
CALIBRATION_ROUNDS = 3  # the rounds that calibrate the classifier's probabilities
CONFIG = "config.json"
WEIGHTS = "model.safetensors"
TOKENIZER = "tokenizer.json"
PREPROCESSOR = "preprocessor_config.json"
ENCODER_FILES = {"image": (CONFIG, WEIGHTS, PREPROCESSOR), "text": (CONFIG, WEIGHTS, TOKENIZER)}
"""The only files of an encoder that are ever read, by the encoder's kind of input."""

_NAME_PART = r"\w[\w.-]*"
_HUB_NAME = re.compile(f"({_NAME_PART}/)?{_NAME_PART}", re.ASCII)  # MODEL or OWNER/MODEL: "microsoft/resnet-18"


class Encoder(Document):
    """An encoder and its preprocessing. Sites refuse files with other digests, wherever they come from."""

    column: Text
    """The column with the texts, or with the paths of the images. It is not one of `[table.columns]`."""
    reads: Literal["image", "text"]
    name: Text
    """A name on the Hugging Face Hub, or the absolute path of a folder."""
    revision: Annotated[str, Field(pattern="^[0-9a-f]{40}$")] | None = Field(None, exclude_if=absent_unless_used)
    """The commit to download from the Hub."""
    width: Annotated[int, Field(ge=1, le=MAX_WIDTH)]
    """The length of an embedding."""
    size: Annotated[int, Field(ge=4, le=2048)]
    """The side in pixels of the square that an image is resized to, or how many tokens of a text are read."""
    pooling: Literal["first", "mean"]
    """Whether the embedding is the output at the first token, or the mean over all tokens or positions."""
    prefix: Annotated[str, Field(min_length=1, max_length=256)] | None = Field(None, exclude_if=absent_unless_used)
    """What is put before each text, such as "query: ", for an encoder that was trained with it."""
    sha256: dict[str, Sha256]
    """The digest of each file."""

    @property
    def is_on_hub(self) -> bool:
        """Whether `name` is a name on the Hub."""
        return is_hub_name(self.name)

    def contradictions(self) -> Iterator[str]:
        """Yield the conflicts within the section."""
        if self.prefix is not None and self.reads != "text":
            yield "prefix: applies only to texts"
        if sorted(self.sha256) != sorted(ENCODER_FILES[self.reads]):
            yield f"sha256: expected the digests of {', '.join(ENCODER_FILES[self.reads])}"


def is_hub_name(name: str) -> bool:
    """Return whether a name has the form of a repository on the Hub."""
    return _HUB_NAME.fullmatch(name) is not None
