"""What a package for Azure brings along: the libraries of its requirements.txt, without what never runs there.

Azure installs requirements in a minute, in which PyTorch is not installed, and has little room for a package.
"""

import re
import struct
from collections.abc import Iterator
from pathlib import Path, PurePath

from fedbucket.protocol.errors import SettingsError

PLACE = ".python_packages/lib/site-packages/"  # where Azure looks for what a package brings along
ROOM = 800 * 10**6  # bytes of temporary storage that Azure lists for an instance of Flex Consumption

# Other libraries may import a folder of such a name (django.test, tables.tests), so only these large ones lose theirs.
_TRIMMED = {"mpmath", "networkx", "numpy", "pandas", "pyarrow", "scipy", "sklearn", "sympy", "torch"}
_TRAINING = {"torch", "transformers"}
_FOLDERS = {"include", "test", "tests"}
_SUFFIXES = {".a", ".cmake", ".cuh", ".h", ".hpp", ".pyc"}  # not .pyi: lazy_loader reads stubs at import
_PROGRAM = "torch_shm_manager"  # the one program in torch/bin without which torch cannot be imported; the rest tests it
# Arrow's RPC and S3 clients, and copies of a library under names that only a linker uses.
_UNUSED_ARROW = re.compile(r"pyarrow/(.*flight.*|libarrow_s3\..*|_s3fs\..*|libarrow_python\w*\.so(\.\d+\.\d+\.\d+)?)")
_STRIPPED = re.compile(re.escape(PLACE) + r"(torch/lib|pyarrow)/[^/]+\.so[.\d]*")
_ELF64 = b"\x7fELF\x02\x01"  # little-endian


def libraries(folder: Path, *, needs_torch: bool = True, is_idle: bool = False) -> Iterator[tuple[str, Path]]:
    """Yield (name in the zip, file) of what runs, of a folder that `pip install --target` has filled.

    Args:
        needs_torch: whether the client trains with PyTorch.
        is_idle: whether a job trains instead of the functions, which then only have to start.

    Raises:
        SettingsError: the folder is empty, or lacks PyTorch although the client needs it.
    """
    if needs_torch and not (folder / "torch").is_dir():
        raise SettingsError(str(folder), ["expected libraries with torch among them: pip install --target fills it"])
    if not any(folder.glob("*")):
        raise SettingsError(str(folder), ["expected libraries, found none: pip install --target fills it"])
    for path in sorted(folder.rglob("*")):
        name = path.relative_to(folder)
        if path.is_file() and _runs(name) and not (is_idle and name.parts[0] in _TRAINING):
            yield PLACE + name.as_posix(), path


def strip_symbols(name: str, content: bytes) -> bytes:
    """Return a file of the zip; a shared library of PyTorch or Arrow without what follows its last segment.

    That is the symbol table for debuggers, a fifth of libtorch_cpu.so. The loader reads only the program headers and
    their segments. Unlike binutils' `strip`, this gives the same bytes on every machine.
    """
    if not _STRIPPED.fullmatch(name) or not content.startswith(_ELF64):
        return content
    try:
        first, size, count = struct.unpack_from("<32xQ14xHH", content)  # e_phoff, e_phentsize, e_phnum
        segments = [struct.unpack_from("<8xQ16xQ", content, first + size * index) for index in range(count)]
    except struct.error:
        raise SettingsError(name, ["is damaged: run deploy/azure-libraries.sh again"]) from None
    end = max([first + size * count, *(offset + length for offset, length in segments)])
    # Zero e_shoff, e_shnum and e_shstrndx: the section headers are cut off.
    return b"".join([content[:40], bytes(8), content[48:60], bytes(4), memoryview(content)[64:end]])


def _runs(name: PurePath) -> bool:
    """Return whether a file is anything but a test, a header, a static library, or what Python makes by itself."""
    if _UNUSED_ARROW.fullmatch(name.as_posix()):
        return False
    in_bin = name.parts[:-1] == ("torch", "bin")
    is_trimmed = name.parts[0] in _TRIMMED and not _FOLDERS.isdisjoint(name.parts[:-1])
    return not (is_trimmed or name.suffix in _SUFFIXES or (in_bin and name.name != _PROGRAM))
