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

ZIP_STARTS = (b"PK\x03\x04", b"PK\x05\x06")  # a zip file with members, and an empty one; NumPy and PyTorch write zips
_NPY_MAGIC = b"\x93NUMPY"
_OLD_CHECKPOINT_MAGIC = b"\x80\x02\x8a\x0a"  # a .pt file from before PyTorch 1.6
_CONVERSION_ADVICE = (
    'convert it to safetensors with python -c "import torch, safetensors.torch as s; '
    "s.save_file(torch.load('FILE.pt', weights_only=True), 'weights.safetensors')\", which executes no code from the "
    "file"
)
_MAX_BYTES_PER_NUMBER = 8
_MAX_HEADER_BYTES = 2**14  # the limit for the header of an array in an archive; NumPy accepts 10,000 bytes


class LazyTensors(Mapping[str, NDArray[Any]]):
    """Tensors by name, each of which is read only when it is looked up.

    Attributes:
        outline: for each tensor, zeros of its shape and type, which take no memory.
        metadata: the metadata of a safetensors file.
        tied: a tied weight is one tensor with several names, of which a file may store only one. This maps each omitted
            name to the stored name.

    Raises:
        InvalidTensorFile: the file is neither safetensors nor .npz, is damaged, or has a tensor too large for memory.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._readers: dict[str, Callable[[], NDArray[Any]]] = {}
        self.outline: dict[str, NDArray[Any]] = {}
        self.metadata: dict[str, str] = {}
        self.tied: dict[str, str] = {}
        start = self._read_range(0, len(_NPY_MAGIC))
        if start.startswith(_NPY_MAGIC):
            raise InvalidTensorFile("this is one array without a name: save named arrays with numpy.savez")
        if start.startswith(_OLD_CHECKPOINT_MAGIC):
            raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERSION_ADVICE}")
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
        """Record each tensor's outline and reader from a safetensors header, without reading any values."""
        file_size = self._file.seek(0, SEEK_END)
        header = layout.read_layout(self._read_range, file_size)
        self.metadata = dict(header.metadata)
        tensors = dict(header.tensors)
        # safetensors.torch.save_model stores a tied weight once. Its metadata map the other names to the stored name.
        # fedbucket's own files store every name, so they are skipped. Their metadata have {"federation": STUDY}, which
        # would look like a tie if the study had the same name as a tensor.
        is_fedbucket_file = "federation" in self.metadata
        if not is_fedbucket_file:
            for name, stored_name in self.metadata.items():
                if stored_name in header.tensors and name not in tensors:
                    tensors[name] = header.tensors[stored_name]
                    self.tied[name] = stored_name
        for name, tensor in tensors.items():
            numpy_dtype = layout.decode(tensor.dtype, b"").dtype  # decode no data, only to learn the dtype
            self.outline[name] = _outline(tensor.shape, numpy_dtype)
            self._readers[name] = partial(self._read_tensor, tensor, header.data_begin)

    def _read_tensor(self, tensor: layout.Tensor, data_begin: int) -> NDArray[Any]:
        size = tensor.end - tensor.begin
        content = self._read_range(data_begin + tensor.begin, size)
        if len(content) < size:
            raise InvalidTensorFile("the file was cut short while it was being read")
        return layout.decode(tensor.dtype, content).reshape(tensor.shape)

    def _index_archive(self) -> None:
        """Record each array's outline and reader from an .npz file's headers. A PyTorch checkpoint is refused."""
        archive = ZipFile(self._file)
        if any(name.endswith("data.pkl") for name in archive.namelist()):
            raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERSION_ADVICE}")
        unsupported = []
        for member in archive.infolist():
            name = member.filename.removesuffix(".npy")
            outline = _outline_member(archive, member)
            if outline is None:
                unsupported.append(name)
            else:
                self.outline[name] = outline
                self._readers[name] = partial(_read_member, archive, member)
        if unsupported:
            raise InvalidTensorFile(
                f"expected numbers of at most 64 bits, got something else in {', '.join(unsupported)}: remove those "
                "arrays"
            )


@contextmanager
def open_weight_file(path: Path) -> Iterator[LazyTensors]:
    """Yield the tensors in a file or a pipe; raises InvalidTensorFile."""
    with path.open("rb") as file:
        if file.seekable():
            yield LazyTensors(file)
        else:  # a pipe has to be read into memory
            yield LazyTensors(BytesIO(file.read()))


def _outline(shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
    return np.broadcast_to(np.zeros((), dtype), shape)


def _outline_member(archive: ZipFile, member: ZipInfo) -> NDArray[Any] | None:
    """Return an array's outline from its header; None unless it holds numbers of at most 64 bits."""
    # Accept only the two methods that NumPy uses, because zipfile decompresses the others without a size limit.
    if member.compress_type not in (ZIP_STORED, ZIP_DEFLATED):
        raise InvalidTensorFile(f"{member.filename!r} is not compressed as NumPy does it: save it with numpy.savez")
    with archive.open(member) as file:
        start = file.read(_MAX_HEADER_BYTES)
    if not start.startswith(_NPY_MAGIC):
        return None
    header = BytesIO(start)
    format_version = npy.read_magic(header)
    if format_version == (1, 0):
        read_header = npy.read_array_header_1_0
    else:
        read_header = npy.read_array_header_2_0
    shape, _, dtype = read_header(header)
    is_number = dtype.kind in "biuf"  # Boolean, signed integer, unsigned integer or float
    if not is_number or dtype.itemsize > _MAX_BYTES_PER_NUMBER:
        return None
    return _outline(shape, dtype)


def _read_member(archive: ZipFile, member: ZipInfo) -> NDArray[Any]:
    with _explaining_damage(), archive.open(member) as file:
        array: NDArray[Any] = npy.read_array(file, allow_pickle=False)
    return array.astype(array.dtype.newbyteorder("="), copy=False)  # "=" is this machine's byte order


@contextmanager
def _explaining_damage() -> Iterator[None]:
    try:
        yield
    except InvalidTensorFile, MemoryError:
        raise
    except Exception as error:  # of any kind: a damaged zip fails in zlib, in zipfile or in NumPy's tokenizer
        raise InvalidTensorFile(f"a zip file that is not a NumPy archive: {error}") from error
