"""Training by Opacus 1.6, as `benchmarks.cnn_opacus` compares it; runs in the environment that has Opacus."""

from collections.abc import Iterator
from copy import deepcopy

import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from examples.in_memory import Dealt
from examples.prepare import Data
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.learners.neural.first_model import initial_model
from fedbucket.learners.neural.weights import load_into


def federated(dealt: Dealt, plan: DpSgdMechanism) -> Iterator[nn.Module]:
    """Yield the global model of each round, model 0 first: Opacus in the clients, averaged by examples."""
    model = _initial_model(dealt, plan)
    yield model
    sizes = torch.tensor([len(part) for part in dealt.clients.values()], dtype=torch.float64)
    for _ in range(plan.settings.rounds):
        states = [_train_client(deepcopy(model).train(), part, plan) for part in dealt.clients.values()]
        model.load_state_dict(_mean(states, sizes / sizes.sum()))
        yield model


def pooled(dealt: Dealt, plan: DpSgdMechanism) -> Iterator[nn.Module]:
    """Train with Opacus on all data. Yield the initial model, and then the model after each round's worth of steps."""
    model = _initial_model(dealt, plan)
    yield model
    inputs = torch.cat([torch.from_numpy(part.inputs) for part in dealt.clients.values()])
    targets = torch.cat([torch.from_numpy(part.targets) for part in dealt.clients.values()])
    private, optimizer = _make_private(model, len(inputs), plan)
    for _ in range(plan.settings.rounds):
        private.train()  # the caller has evaluated the model
        for _ in range(plan.event.steps):
            _step(private, optimizer, inputs, targets, plan)
        yield model


def _train_client(module: nn.Module, part: Data, plan: DpSgdMechanism) -> dict[str, Tensor]:
    inputs, targets = _tensors(part)
    private, optimizer = _make_private(module, len(inputs), plan)
    start = [parameter.detach().clone() for parameter in module.parameters()]
    for _ in range(plan.event.steps):
        _step(private, optimizer, inputs, targets, plan, start)
    return module.state_dict()


def _make_private(module: nn.Module, examples: int, plan: DpSgdMechanism) -> tuple[GradSampleModule, DPOptimizer]:
    optimizer = DPOptimizer(
        torch.optim.SGD(module.parameters(), plan.settings.train.learning_rate),
        noise_multiplier=plan.event.noise_multiplier,
        max_grad_norm=plan.privacy.clip_norm,
        expected_batch_size=plan.event.sampling_probability * examples,
    )
    return GradSampleModule(module), optimizer


def _step(
    private: GradSampleModule,
    optimizer: DPOptimizer,
    inputs: Tensor,
    targets: Tensor,
    plan: DpSgdMechanism,
    start: list[Tensor] | None = None,
) -> None:
    """Take one step on a Poisson sample. With `start`, add FedProx's pull towards those weights."""
    sample = torch.rand(len(inputs)) < plan.event.sampling_probability
    assert sample.any(), "Opacus takes no step without examples"
    optimizer.zero_grad()
    cross_entropy(private(inputs[sample]), targets[sample]).backward()  # type: ignore[no-untyped-call]
    optimizer.pre_step()
    if start is not None:
        for parameter, anchor in zip(private.parameters(), start, strict=True):
            parameter.grad += plan.settings.train.proximal_mu * (parameter.detach() - anchor)
    optimizer.original_optimizer.step()


def _initial_model(dealt: Dealt, plan: DpSgdMechanism) -> nn.Module:
    model = dealt.task.model(0)
    load_into(model, initial_model(dealt.task, plan.settings))
    return model


def _mean(states: list[dict[str, Tensor]], shares: Tensor) -> dict[str, Tensor]:
    means = {}
    for name in states[0]:
        stacked = torch.stack([state[name].double() for state in states])
        means[name] = torch.tensordot(shares, stacked, dims=1).float()
    return means


def _tensors(part: Data) -> tuple[Tensor, Tensor]:
    return torch.from_numpy(part.inputs), torch.from_numpy(part.targets)
