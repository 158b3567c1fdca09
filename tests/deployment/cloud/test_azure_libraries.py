"""The trimmed libraries of an Azure client still load, and read Parquet."""

import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pyarrow as pa
import pytest
from pyarrow import parquet

from fedbucket.deployment.cloud.azure_libraries import list_library_files, strip_symbols
from fedbucket.deployment.runtime.azure_layout import LIBRARY_FOLDER
from fedbucket.protocol.errors import SettingsError
from tests.support.deployment.packages import RUNS as TORCH_RUNTIME_FILES
from tests.support.deployment.packages import run_package, write_large_files

PRINT_DOSES_SCRIPT = """
import sys, pyarrow
from fedbucket.tables.formats.sources import read_raw
print(pyarrow.__file__, *[list(next(read_raw(file, ["dose"])).columns["dose"].texts()) for file in sys.argv[1:]])
"""


def count_shared_library_bytes(folder):
    return sum(file.stat().st_size for file in folder.rglob("*.so*"))


@pytest.mark.lengthy
@pytest.mark.skipif(sys.platform != "linux", reason="Azure runs Linux libraries")
def test_trimmed_pyarrow_reads_parquet_and_csv(tmp_path):
    (tmp_path / "full").mkdir()
    subprocess.run(["cp", "--recursive", "--symbolic-link", Path(pa.__file__).parent, tmp_path / "full"], check=True)
    for name, file in list_library_files(tmp_path / "full", needs_torch=False):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(strip_symbols(name, file.read_bytes()))
    parquet.write_table(pa.table({"dose": [1.5, 2.5]}), tmp_path / "a.parquet", compression="zstd")
    (tmp_path / "a.csv").write_text("dose,ward\n3.5,north\n")
    command = [sys.executable, "-B", "-c", PRINT_DOSES_SCRIPT, tmp_path / "a.parquet", tmp_path / "a.csv"]
    # `python -c` searches its working directory first, so it imports the trimmed pyarrow.
    printed = subprocess.run(command, cwd=tmp_path / LIBRARY_FOLDER, capture_output=True, text=True, check=True).stdout
    assert printed == f"{tmp_path / LIBRARY_FOLDER / 'pyarrow/__init__.py'} ['1.5', '2.5'] ['3.5']\n"
    full = count_shared_library_bytes(tmp_path / "full")
    trimmed = count_shared_library_bytes(tmp_path / LIBRARY_FOLDER)
    assert trimmed < 0.65 * full
    packed = [path.name for path in (tmp_path / LIBRARY_FOLDER).glob("pyarrow/*.so*")]
    assert [name for name in packed if any(cloud in name for cloud in ("s3", "gcs", "azure"))] == []


@pytest.mark.lengthy
@pytest.mark.skipif(sys.platform != "linux", reason="Azure runs Linux libraries")
def test_packaged_pytorch_libraries_are_stripped(tmp_path):
    # Stripping needs a real shared library. A small one from pyarrow stands in for PyTorch's.
    content = next(Path(pa.__file__).parent.glob("_csv.*.so")).read_bytes()
    folder = write_large_files(tmp_path / "libraries", *TORCH_RUNTIME_FILES, "other/lib.so")
    for name in ("torch/lib/libtorch_cpu.so", "other/lib.so"):
        (folder / name).write_bytes(content)
    assert "cannot read Parquet" in run_package(tmp_path, "--libraries", str(folder))
    with ZipFile(tmp_path / "azure-client.zip") as package:
        assert len(package.read(LIBRARY_FOLDER + "torch/lib/libtorch_cpu.so")) < len(content)
        assert package.read(LIBRARY_FOLDER + "other/lib.so") == content

    write_large_files(folder, "pyarrow/__init__.py")
    assert "Parquet" not in run_package(tmp_path, "--libraries", str(folder))

    truncated = content[:70]
    with pytest.raises(SettingsError, match="damaged"):
        strip_symbols(LIBRARY_FOLDER + "pyarrow/lib.so", truncated)


def test_parent_package_bundles_its_libraries(tmp_path):
    folder = write_large_files(tmp_path / "libraries", "numpy/__init__.py")
    run_package(tmp_path, "--parent-libraries", str(folder))
    with ZipFile(tmp_path / "azure-parent.zip") as package:
        assert LIBRARY_FOLDER + "numpy/__init__.py" in package.namelist()
    assert "--parent-libraries" in run_package(tmp_path)
