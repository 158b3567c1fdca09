"""A release of torch may drop any private name: training must still work, and unsafe layers must still be refused.

The fallbacks cost speed or a check, so the first tests require that the installed torch needs none of them.
"""

import ast
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.compiler import is_compiling
from torch.distributions import Distribution, Normal
from torch.nn.functional import cross_entropy

from fedbucket.networks.pytorch import torch_internals
from fedbucket.networks.pytorch.per_example import layer_hooks
from fedbucket.networks.pytorch.per_example.supported_layers import require_no_batch_statistics
from fedbucket.protocol.errors import UnsupportedModel
from tests.repository.imports import ROOT, production
from tests.support.neural.clipped import clipped_gradient_sum
from tests.support.patience import WAIT_TIMEOUT
from tests.support.ui.command_line import new_federation

WITHOUT_PRIVATE_NAMES = """
import torch, torch._functorch.autograd_function, torch._functorch.utils
del torch._functorch.utils.enable_single_level_autograd_function
del torch.nn.modules.batchnorm._BatchNorm, torch.nn.modules.instancenorm._InstanceNorm
del torch.distributions.Distribution._validate_args, torch.compiler._compile_session_context

import fedbucket
from pathlib import Path
fedbucket.run("clinic", changes={"rounds": 1}, simulate=True, baselines=False, quiet=True, out="run")
from tests.support.neural.clipped import clipped_gradient_sum
rows, targets = torch.ones(3, 2), torch.zeros(3, dtype=torch.long)
assert clipped_gradient_sum(torch.nn.Linear(2, 2), torch.nn.functional.cross_entropy, rows, targets, 1.0).tensors
"""


def is_compiling_in_another_thread():
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: torch.compiler.is_compiling()).result()


def test_pretending_to_compile_reaches_a_function_imported_by_name():
    with torch_internals.pretend_to_compile():
        assert is_compiling()
    assert not is_compiling()


@pytest.mark.skipif(torch.__version__ < "2.16", reason="an older torch has one flag for all threads")
@pytest.mark.parametrize("has_private_switch", [True, False])
def test_pretending_to_compile_holds_for_one_thread_and_one_block(has_private_switch, monkeypatch):
    if not has_private_switch:
        monkeypatch.delattr(torch.compiler, "_compile_session_context")
    with torch_internals.pretend_to_compile():
        with pytest.raises(KeyError), torch_internals.pretend_to_compile():
            raise KeyError
        assert torch.compiler.is_compiling()
        assert not is_compiling_in_another_thread()
    assert not torch.compiler.is_compiling()


def test_pretending_to_compile_sets_the_flag_of_an_older_torch(monkeypatch):
    monkeypatch.delattr(torch.compiler, "_compile_session_context")
    monkeypatch.setattr(torch.compiler, "_is_compiling_flag", False, raising=False)
    with torch_internals.pretend_to_compile():
        assert torch.compiler._is_compiling_flag
    assert not torch.compiler._is_compiling_flag


def test_norms_of_other_libraries_are_recognised():
    class OwnBatchNorm(nn.BatchNorm1d.__base__): ...

    class OwnInstanceNorm(nn.InstanceNorm1d.__base__): ...

    assert torch_internals.is_batch_norm(OwnBatchNorm(2))
    assert torch_internals.is_instance_norm(OwnInstanceNorm(2))


def test_writes_are_counted():
    tensor = torch.zeros(2)
    before = torch_internals.count_writes(tensor)
    tensor[:1].add_(1)
    assert torch_internals.count_writes(tensor) > before


@pytest.mark.parametrize("register", ["register_hook", "register_post_accumulate_grad_hook"])
def test_hooks_of_a_tensor_are_found(register):
    tensor = torch.zeros(2, requires_grad=True)
    assert torch_internals.find_tensor_hooks(tensor) == []
    getattr(tensor, register)(print)
    assert [hook for hooks in torch_internals.find_tensor_hooks(tensor) for hook in hooks.values()] == [print]


@pytest.mark.parametrize("kind", ["forward", "forward_pre", "full_backward", "full_backward_pre"])
def test_hooks_of_layers_are_told_from_none(kind, monkeypatch):
    layer = nn.Linear(2, 2)
    assert not torch_internals.has_hooks(layer)
    getattr(layer, f"register_{kind}_hook")(print)
    assert torch_internals.has_hooks(layer)

    # torch would otherwise remember the kind of backward hook, and refuse the other kind in later tests.
    monkeypatch.setattr(nn.modules.module, "_global_is_full_backward_hook", None)
    assert not torch_internals.has_global_hooks()
    with getattr(nn.modules.module, f"register_module_{kind}_hook")(print):
        assert torch_internals.has_global_hooks()


def test_tensor_registries_hold_only_parameters_and_buffers():
    registries = torch_internals.find_tensor_registries(nn.BatchNorm1d(2))
    names = [list(registry) for registry in registries]
    assert names == [["weight", "bias"], ["running_mean", "running_var", "num_batches_tracked"]]


def test_distribution_checks_stay_off_if_they_were_off():
    with torch_internals.skip_distribution_checks():
        with torch_internals.skip_distribution_checks():
            pass
        assert Normal(0.0, -1.0).scale == -1  # the negative scale is not noticed


def test_compiled_model_runs_eagerly_and_is_compiled_again_when_forgotten():
    graphs = []

    def record(graph, _inputs):
        graphs.append(graph)
        return graph

    double = torch.compile(lambda x: x * 2, backend=record)
    with torch_internals.run_eagerly():
        double(torch.ones(2))
    assert len(graphs) == 0
    double(torch.ones(2))
    torch_internals.forget_compiled_code()
    double(torch.ones(2))
    assert len(graphs) == 2


@pytest.mark.slow
@pytest.mark.lengthy
def test_training_works_without_private_torch_names(tmp_path):
    new_federation(tmp_path)
    script = f"import sys; sys.path.insert(0, {str(ROOT)!r})\n{WITHOUT_PRIVATE_NAMES}"
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=WAIT_TIMEOUT)
    assert (tmp_path / "run/model.safetensors").exists()


@pytest.mark.parametrize(
    "layer",
    [nn.BatchNorm1d(2), nn.LazyBatchNorm2d(), nn.SyncBatchNorm(2), nn.InstanceNorm1d(2, track_running_stats=True)],
)
def test_batch_norm_is_refused_without_private_classes(layer, monkeypatch):
    monkeypatch.delattr(nn.modules.batchnorm, "_BatchNorm")
    monkeypatch.delattr(nn.modules.instancenorm, "_InstanceNorm")
    with pytest.raises(UnsupportedModel, match="GroupNorm"):
        require_no_batch_statistics(nn.Sequential(layer))


def test_sum_is_unchanged_without_the_write_counter(monkeypatch):
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    x = torch.randn(5, 3)
    y = torch.randint(2, (5,))
    expected = clipped_gradient_sum(model, cross_entropy, x, y, 0.5).tensors
    # A plain object stands for a tensor without torch's private counter of in-place writes.
    monkeypatch.setattr(layer_hooks, "count_writes", lambda _: torch_internals.count_writes(object()))
    parameters = dict(model.named_parameters())
    hooked_layers = layer_hooks.find_layers(model, cross_entropy, parameters, x[:1], y[:1])
    # Any recorded input may now have been overwritten, so no layer's gradient may be computed from its input.
    assert hooked_layers == {}
    torch.testing.assert_close(
        clipped_gradient_sum(model, cross_entropy, x, y, 0.5).tensors, expected, atol=1e-6, rtol=0
    )


def test_renamed_tensor_registries_are_still_found():
    layer = nn.Linear(2, 2)
    # Imitate a torch release that gives another name to the module's dict of parameters.
    renamed = vars(layer).pop("_parameters")
    vars(layer)["weights"] = renamed
    assert any(registry is renamed for registry in torch_internals.find_tensor_registries(layer))


def test_distribution_checks_are_restored_without_the_private_flag(monkeypatch):
    monkeypatch.delattr(Distribution, "_validate_args")
    with torch_internals.skip_distribution_checks():
        assert Normal(0.0, -1.0).scale == -1  # the negative scale is not noticed
    with pytest.raises(ValueError, match="scale"):
        Normal(0.0, -1.0)


@pytest.mark.slow
@pytest.mark.lengthy
def test_no_source_file_names_a_private_part_of_torch():
    def names(node):
        if isinstance(node, ast.ImportFrom):
            return [f"{node.module}.{alias.name}" for alias in node.names]
        if isinstance(node, ast.Import):
            return [alias.name for alias in node.names]
        if isinstance(node, ast.Attribute):
            return [ast.unparse(node)]
        return []

    def is_private(name):
        without_dunders = [part for part in name.split(".") if not part.startswith("__")]
        return any(part.startswith("_") for part in without_dunders)

    used_names = set()
    for path in production():
        for node in ast.walk(ast.parse(path.read_bytes())):
            used_names.update(names(node))

    torch_names = {name for name in used_names if re.fullmatch(r"(torch|nn|Tensor)\.[\w.]+", name)}
    assert "torch.func.vmap" in torch_names
    assert [name for name in torch_names if is_private(name)] == []
