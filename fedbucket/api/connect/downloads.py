"""Download and check a script's global models. The last one is kept, so that an upload need not read it again."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from fedbucket.api.connect.agreed_model import AgreedTensors
from fedbucket.networks.tasks.tensor_roles import list_variances
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidTensorFile, NotFound
from fedbucket.protocol.notices import Code
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.weights import layout
from fedbucket.wording import join_first_few

_MASK_ROUNDING = 1e-7  # secure aggregation can round a variance of 0 to slightly below it


@dataclass(frozen=True)
class _Download:
    """The global model that was read last, with its version in the parent's bucket."""

    key: str
    version: str
    content: bytes
    sha256: str


class ModelDownloads:
    """The global models that one connection reads."""

    def __init__(self, study: str, warn: Callable[[Code, str], None]) -> None:
        self._study = study
        self._warn = warn
        self._agreed_tensors = AgreedTensors(study)
        self._download: _Download | None = None

    def digest(self, model: bytes) -> str:
        """Return a global model's SHA-256, without hashing the last download again."""
        download = self._download
        if download is not None and download.content is model:
            return download.sha256
        return sha256(model)

    def find(self, parent: Store, number: int, model_sha256: str) -> bytes | None:
        """Return a global model from the last download; None if that was another model, or the object was replaced."""
        download = self._download
        if download is None or download.key != str(keys.Model(self._study, number)):
            return None
        with suppress(NotFound):  # the model of a closed round may have expired
            is_current = parent.stat(download.key).version == download.version
            if is_current and download.sha256 == model_sha256:
                return download.content
        return None

    def read(self, parent: Store, number: int) -> bytes:
        """Download a global model and keep it for the upload; raises InvalidTensorFile if it is unusable."""
        key = str(keys.Model(self._study, number))
        version = parent.stat(key).version
        content = parent.read(key, limit=ANY_SIZE)
        self._agreed_tensors.check(parent, number, layout.layout_of(content))
        self._download = _Download(key, version, content, sha256(content))

        weights = layout.load(content)
        are_finite = all(np.isfinite(array).all() for array in weights.values())
        if not are_finite:
            raise InvalidTensorFile(f"global model {number} of {self._study} is not finite: ask the coordinator")
        negative = []
        for name in list_variances(weights):  # running variances, as in batch normalisation
            if (weights[name] < -_MASK_ROUNDING).any():
                negative.append(repr(name))
        if negative:
            self._warn(
                "lost-state",
                f"the global model has negative variances in {join_first_few(negative)}, so it predicts NaN. "
                "The cause is privacy noise, or a server optimizer that steps on them. Start a new study, "
                "and use group normalisation if the study has differential privacy",
            )
        return content
