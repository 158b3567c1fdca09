"""Undocumented names of 0.4.0 still work, although their code has moved or changed."""

import numpy as np

from fedbucket.cloud.member_package import AZURE_PIP_OPTIONS
from fedbucket.exchange.stores.urls import AZURE, Scheme
from fedbucket.exchange.weights import layout
from fedbucket.learners.tasks.initial_weights import read_weight_file
from fedbucket.runs.folder import RunFolder


def test_scheme_keeps_its_trust_argument_and_attribute():
    assert AZURE.trust == "gcp-to-azure"
    assert AZURE.trusts == ("gcp-to-azure", "azure-to-azure")
    assert Scheme("x", ".+", "x://bucket", "x", trust="azure-to-gcp").trusts == ("azure-to-gcp",)


def test_run_folder_keeps_its_data_path(tmp_path):
    assert RunFolder(tmp_path).data == tmp_path / "data"


def test_a_weight_file_is_read_with_its_ties_and_metadata(tmp_path):
    path = tmp_path / "weights.safetensors"
    # The metadata declares "head" as another name of the tensor "embedding".
    path.write_bytes(layout.dump({"embedding": np.ones(2, np.float32)}, {"head": "embedding"}))
    weights, metadata = read_weight_file(path)
    assert weights["head"] is weights["embedding"]
    assert metadata == {"head": "embedding"}


def test_member_package_still_exports_the_pip_options():
    assert "--only-binary" in AZURE_PIP_OPTIONS


def test_the_ledger_still_exports_its_renamed_functions():
    namespace = {}
    exec("from fedbucket.client.ledger.ledger import *", namespace)
    assert namespace["refuse_other_unit"] is namespace["require_same_unit"]
    assert namespace["charged"] is namespace["to_stored_event"]
