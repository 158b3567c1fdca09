"""A user's safetensors or .npz file, whose headers are read before any tensor. Nothing in it is ever unpickled."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from io import SEEK_END, BytesIO
from pathlib import Path
from typing import Any, BinaryIO
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile, ZipInfo

import numpy as np
from numpy.lib import format as npy
from numpy.typing import DTypeLike, NDArray

from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.weights import layout

ZIP_STARTS = (b"PK\x03\x04", b"PK\x05\x06")  # also of what NumPy and PyTorch save; an empty zip's last
_ONE_ARRAY, _OLD_CHECKPOINT = b"\x93NUMPY", b"\x80\x02\x8a\x0a"  # a .npy, and a .pt of before PyTorch 1.6
_CONVERT = (
    'convert it to safetensors with python -c "import torch, safetensors.torch as s; '
    "s.save_file(torch.load('FILE.pt', weights_only=True), 'weights.safetensors')\", which executes no code from the "
    "file"
)
_WIDEST = 8  # bytes of a number
_HEADER_BYTES = 2**14  # of an array in an archive; NumPy accepts 10,000


class LazyTensors(Mapping[str, NDArray[Any]]):
    """Tensors by name, each of which is read only when it is looked up.

    Attributes:
        outline: for each tensor, zeros of its shape and type, which take no memory.
        metadata: that of a safetensors file.
        tied: for each name of a tied weight that the file leaves out, the name under which it stores that weight.

    Raises:
        InvalidTensorFile: the file is of neither kind or is damaged, or a tensor does not fit into memory.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._readers: dict[str, Callable[[], NDArray[Any]]] = {}
        self.outline: dict[str, NDArray[Any]] = {}
        self.metadata: dict[str, str] = {}
        self.tied: dict[str, str] = {}
        start = self._read_range(0, len(_ONE_ARRAY))
        if start.startswith(_ONE_ARRAY):
            raise InvalidTensorFile("this is one array without a name: save named arrays with numpy.savez")
        if start.startswith(_OLD_CHECKPOINT):
            raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERT}")
        if start.startswith(ZIP_STARTS):
            with _explaining_damage():
                self._index_archive()
        else:
            self._index_safetensors()

    def __getitem__(self, name: str) -> NDArray[Any]:
        try:
            return self._readers[name]()
        except MemoryError:
            shape = self.outline[name].shape
            raise InvalidTensorFile(f"{name!r} has shape {shape}, which does not fit into memory") from None

    def __iter__(self) -> Iterator[str]:
        return iter(self.outline)

    def __len__(self) -> int:
        return len(self.outline)

    def _read_range(self, offset: int, count: int) -> bytes:
        self._file.seek(offset)
        return self._file.read(count)

    def _index_safetensors(self) -> None:
        header = layout.read_layout(self._read_range, self._file.seek(0, SEEK_END))
        self.metadata = dict(header.metadata)
        tensors = dict(header.tensors)
        if "federation" not in self.metadata:  # a model of ours has all names, and a federation may be called "weight"
            # safetensors.torch.save_model keeps one name of a tied weight, and notes the others: left out → kept.
            for name, kept in self.metadata.items():
                if kept in header.tensors and name not in tensors:
                    tensors[name] = header.tensors[kept]
                    self.tied[name] = kept
        for name, tensor in tensors.items():
            self.outline[name] = _outline(tensor.shape, layout.decode(tensor.dtype, b"").dtype)
            self._readers[name] = partial(self._read_tensor, tensor, header.data_begin)

    def _read_tensor(self, tensor: layout.Tensor, data_begin: int) -> NDArray[Any]:
        size = tensor.end - tensor.begin
        content = self._read_range(data_begin + tensor.begin, size)
        if len(content) < size:
            raise InvalidTensorFile("the file was cut short while it was being read")
        return layout.decode(tensor.dtype, content).reshape(tensor.shape)

    def _index_archive(self) -> None:
        archive = ZipFile(self._file)
        if any(name.endswith("data.pkl") for name in archive.namelist()):
            raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERT}")
        others = []
        for member in archive.infolist():
            name = member.filename.removesuffix(".npy")
            outline = _outline_member(archive, member)
            if outline is None:
                others.append(name)
            else:
                self.outline[name] = outline
                self._readers[name] = partial(_read_member, archive, member)
        if others:
            raise InvalidTensorFile(
                f"expected numbers of at most 64 bits, got something else in {', '.join(others)}: remove those arrays"
            )


@contextmanager
def open_weight_file(path: Path) -> Iterator[LazyTensors]:
    """Yield the tensors in a file or a pipe; raises InvalidTensorFile."""
    with path.open("rb") as file:
        yield LazyTensors(file if file.seekable() else BytesIO(file.read()))


def _outline(shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
    return np.broadcast_to(np.zeros((), dtype), shape)


def _outline_member(archive: ZipFile, member: ZipInfo) -> NDArray[Any] | None:
    """Return an array's outline from its header; None unless it holds numbers of at most 64 bits."""
    if member.compress_type not in (ZIP_STORED, ZIP_DEFLATED):  # zipfile expands any other without a limit
        raise InvalidTensorFile(f"{member.filename!r} is not compressed as NumPy does it: save it with numpy.savez")
    with archive.open(member) as file:
        start = file.read(_HEADER_BYTES)
    if not start.startswith(_ONE_ARRAY):
        return None
    header = BytesIO(start)
    if npy.read_magic(header) == (1, 0):
        read_header = npy.read_array_header_1_0
    else:
        read_header = npy.read_array_header_2_0
    shape, _, dtype = read_header(header)
    if dtype.kind not in "biuf" or dtype.itemsize > _WIDEST:
        return None
    return _outline(shape, dtype)


def _read_member(archive: ZipFile, member: ZipInfo) -> NDArray[Any]:
    with _explaining_damage(), archive.open(member) as file:
        array: NDArray[Any] = npy.read_array(file, allow_pickle=False)
    return array.astype(array.dtype.newbyteorder("="), copy=False)


@contextmanager
def _explaining_damage() -> Iterator[None]:
    try:
        yield
    except (InvalidTensorFile, MemoryError):
        raise
    except Exception as error:  # of any kind: a damaged zip fails in zlib, in zipfile or in NumPy's tokenizer
        raise InvalidTensorFile(f"a zip file that is not a NumPy archive: {error}") from error
