"""Select the library files to bundle in the zip file for Azure Functions, leaving out files that are never used.

Libraries are bundled because Azure's remote build is limited to one minute, which is too short to install PyTorch.
They are trimmed because a function instance has little storage.
"""

import re
import struct
from collections.abc import Iterator
from pathlib import Path, PurePath

from fedbucket.deployment.runtime.azure_layout import LIBRARY_FOLDER
from fedbucket.protocol.errors import SettingsError

# Test and header folders are removed only from these large libraries. Other libraries may import a folder with such a
# name (django.test, tables.tests).
_TRIMMED_LIBRARIES = {"mpmath", "networkx", "numpy", "pandas", "pyarrow", "scipy", "sklearn", "sympy", "torch"}
_TRAINING_LIBRARIES = {"torch", "transformers"}
_UNUSED_FOLDERS = {"include", "test", "tests"}
_UNUSED_SUFFIXES = {".a", ".cmake", ".cuh", ".h", ".hpp", ".pyc"}  # not .pyi: lazy_loader reads stubs at import
_NEEDED_PROGRAM = "torch_shm_manager"  # importing torch needs this program; the others in torch/bin are tests
# Arrow's RPC and cloud clients, and copies of a library under names that only a linker uses.
_UNUSED_ARROW = re.compile(
    r"""
    pyarrow/(
        .*flight.*                                  # libarrow_flight.so.2100
        | libarrow_(s3|gcs|azure)\..*               # libarrow_s3.so.2100
        | _(s3|gcs|azure)fs\..*                     # _s3fs.pyx
        | libarrow_python\w*\.so(\.\d+\.\d+\.\d+)?  # libarrow_python.so and .so.2100.0.0, but not .so.2100
    )
    """,
    re.VERBOSE,
)
_SHARED_LIBRARY = r"[^/]+\.so[.\d]*"  # such as libtorch.so or libarrow.so.2100
_STRIPPED_FILES = re.compile(re.escape(LIBRARY_FOLDER) + rf"(torch/lib|pyarrow)/{_SHARED_LIBRARY}")
_ELF64_MAGIC = b"\x7fELF\x02\x01"  # the first bytes of a 64-bit little-endian ELF file
_ELF64_HEADER_BYTES = 64


def list_library_files(folder: Path, *, needs_torch: bool = True, is_idle: bool = False) -> Iterator[tuple[str, Path]]:
    """Yield (name in the zip, file) for each needed file in a folder that `pip install --target` has filled.

    Args:
        needs_torch: whether the client trains with PyTorch.
        is_idle: whether a container job trains instead of the functions. The training libraries are then left out.

    Raises:
        SettingsError: the folder is empty, or lacks PyTorch although the client needs it.
    """
    if needs_torch and not (folder / "torch").is_dir():
        raise SettingsError(str(folder), ["expected libraries with torch among them: pip install --target fills it"])
    if not any(folder.glob("*")):
        raise SettingsError(str(folder), ["expected libraries, found none: pip install --target fills it"])
    for path in sorted(folder.rglob("*")):
        name = path.relative_to(folder)
        if is_idle and name.parts[0] in _TRAINING_LIBRARIES:
            continue
        if path.is_file() and _is_needed(name):
            yield LIBRARY_FOLDER + name.as_posix(), path


def strip_symbols(name: str, content: bytes) -> bytes:
    """Return a file's content. A shared library of PyTorch or Arrow is cut off after its last segment.

    That removes the symbol table for debuggers, a fifth of libtorch_cpu.so. The loader reads only the program headers
    and their segments. Unlike binutils' `strip`, this gives the same bytes on every machine.
    """
    if not _STRIPPED_FILES.fullmatch(name) or not content.startswith(_ELF64_MAGIC):
        return content
    # Find the end of the program header table and of its last segment. The comments give the ELF fields' names, and
    # "32x" in a format skips 32 bytes.
    try:
        table_start, entry_size, count = struct.unpack_from("<32xQ14xHH", content)  # e_phoff, e_phentsize, e_phnum
        end = table_start + entry_size * count
        for index in range(count):
            entry_start = table_start + entry_size * index
            offset, length = struct.unpack_from("<8xQ16xQ", content, entry_start)  # p_offset, p_filesz
            end = max(end, offset + length)
    except struct.error:
        raise SettingsError(name, ["is damaged: run deploy/azure-libraries.sh again"]) from None
    # The section headers are cut off, so zero the header fields that point to them.
    header = bytearray(content[:_ELF64_HEADER_BYTES])
    header[40:48] = bytes(8)  # e_shoff
    header[60:64] = bytes(4)  # e_shnum and e_shstrndx
    return b"".join([header, memoryview(content)[_ELF64_HEADER_BYTES:end]])


def _is_needed(name: PurePath) -> bool:
    """Return False for tests, headers, static libraries, bytecode and the unused parts of Arrow."""
    if _UNUSED_ARROW.fullmatch(name.as_posix()) or name.suffix in _UNUSED_SUFFIXES:
        return False
    folders = name.parts[:-1]
    if folders == ("torch", "bin"):
        return name.name == _NEEDED_PROGRAM
    if name.parts[0] in _TRIMMED_LIBRARIES:
        return _UNUSED_FOLDERS.isdisjoint(folders)
    return True
