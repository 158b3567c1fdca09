"""Training with Opacus 1.6, for `benchmarks.privacy.cnn_opacus`. This module runs in Opacus's environment.

`partition` holds the task and each client's data. `mechanism` holds fedbucket's DP-SGD parameters, which Opacus reuses.
"""

from collections.abc import Iterator
from copy import deepcopy

import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from examples.in_memory import Partition
from examples.prepare import Data
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.weights import load_into


def train_federated(partition: Partition, mechanism: DpSgdMechanism) -> Iterator[nn.Module]:
    """Yield every global model, starting with model 0. Clients train with Opacus, and are weighted by examples."""
    model = _initial_model(partition, mechanism)
    yield model
    sizes = torch.tensor([len(data) for data in partition.clients.values()], dtype=torch.float64)
    for _ in range(mechanism.settings.rounds):
        states = [_train_client(deepcopy(model).train(), data, mechanism) for data in partition.clients.values()]
        model.load_state_dict(_mean(states, sizes / sizes.sum()))
        yield model


def train_pooled(partition: Partition, mechanism: DpSgdMechanism) -> Iterator[nn.Module]:
    """Train with Opacus on all data. Yield the initial model, and then the model after each round's worth of steps."""
    model = _initial_model(partition, mechanism)
    yield model
    inputs = torch.cat([torch.from_numpy(data.inputs) for data in partition.clients.values()])
    targets = torch.cat([torch.from_numpy(data.targets) for data in partition.clients.values()])
    private_module, optimizer = _make_private(model, len(inputs), mechanism)
    for _ in range(mechanism.settings.rounds):
        private_module.train()  # the caller has switched the model to evaluation mode
        for _ in range(mechanism.event.steps):
            _step(private_module, optimizer, inputs, targets, mechanism)
        yield model


def _train_client(module: nn.Module, data: Data, mechanism: DpSgdMechanism) -> dict[str, Tensor]:
    inputs, targets = _tensors(data)
    private_module, optimizer = _make_private(module, len(inputs), mechanism)
    global_weights = [parameter.detach().clone() for parameter in module.parameters()]
    for _ in range(mechanism.event.steps):
        _step(private_module, optimizer, inputs, targets, mechanism, global_weights)
    return module.state_dict()


def _make_private(module: nn.Module, examples: int, mechanism: DpSgdMechanism) -> tuple[GradSampleModule, DPOptimizer]:
    optimizer = DPOptimizer(
        torch.optim.SGD(module.parameters(), mechanism.settings.train.learning_rate),
        noise_multiplier=mechanism.event.noise_multiplier,
        max_grad_norm=mechanism.privacy.clip_norm,
        expected_batch_size=mechanism.event.sampling_probability * examples,
    )
    return GradSampleModule(module), optimizer


def _step(
    private_module: GradSampleModule,
    optimizer: DPOptimizer,
    inputs: Tensor,
    targets: Tensor,
    mechanism: DpSgdMechanism,
    global_weights: list[Tensor] | None = None,
) -> None:
    """Take one step on a Poisson sample. With `global_weights`, add FedProx's pull towards those weights."""
    sample = torch.rand(len(inputs)) < mechanism.event.sampling_probability
    assert sample.any(), "Opacus takes no step without examples"
    optimizer.zero_grad()
    cross_entropy(private_module(inputs[sample]), targets[sample]).backward()  # type: ignore[no-untyped-call]
    optimizer.pre_step()  # clips the gradients and adds noise, but does not yet change the weights
    if global_weights is not None:
        for parameter, anchor in zip(private_module.parameters(), global_weights, strict=True):
            parameter.grad += mechanism.settings.train.proximal_mu * (parameter.detach() - anchor)
    optimizer.original_optimizer.step()


def _initial_model(partition: Partition, mechanism: DpSgdMechanism) -> nn.Module:
    model = partition.task.model(seed=0)  # its random weights are replaced by fedbucket's global model 0
    load_into(model, initial_model(partition.task, mechanism.settings))
    return model


def _mean(states: list[dict[str, Tensor]], shares: Tensor) -> dict[str, Tensor]:
    means = {}
    for name in states[0]:
        stacked = torch.stack([state[name].double() for state in states])
        means[name] = torch.tensordot(shares, stacked, dims=1).float()
    return means


def _tensors(data: Data) -> tuple[Tensor, Tensor]:
    return torch.from_numpy(data.inputs), torch.from_numpy(data.targets)
