"""The methods paragraph of a task describes each DP mechanism correctly."""

import pytest

from fedbucket.networks.tasks.method_text import describe_training
from fedbucket.protocol.settings import read_federation
from fedbucket.studies.create import new_federation

ONE_STEP = "one gradient step on all"
SHARED_NOISE = "any 9 sites together"  # ten sites, of which one may collude
FULL_NOISE = "all of its noise before masking"
SERVER_OPTIMIZER = "server optimizer had β₁ = 0.8"
POISSON = "Poisson batches"
ALL_FACTS = (ONE_STEP, SERVER_OPTIMIZER, SHARED_NOISE, POISSON, FULL_NOISE)


@pytest.mark.parametrize(
    ("mechanism", "sites", "facts"),
    [
        ("ornstein-uhlenbeck", 10, {ONE_STEP, SERVER_OPTIMIZER, SHARED_NOISE}),
        ("ornstein-uhlenbeck", 2, {ONE_STEP, SERVER_OPTIMIZER}),
        ("dp-sgd", 10, {POISSON, FULL_NOISE}),
        ("dp-sgd", 2, {POISSON}),
    ],
)
def test_paragraph_describes_the_steps_and_the_noise(tmp_path, mechanism, sites, facts):
    """A new private study gets secure aggregation with ten sites, but not with two."""
    new_federation(tmp_path / "study", epsilon=4.0, mechanism=mechanism, sites=sites)
    text = " ".join(describe_training(read_federation(tmp_path / "study/federation.toml")))
    stated_facts = {fact for fact in ALL_FACTS if fact in text}
    assert stated_facts == facts


@pytest.mark.parametrize(
    ("options", "method"),
    [({"epsilon": None}, "(FedAvg)"), ({"epsilon": 4.0, "mechanism": "dp-sgd"}, "averaging the sites' noised updates")],
)
def test_only_training_without_privacy_is_called_fedavg(tmp_path, options, method):
    new_federation(tmp_path / "study", sites=3, **options)
    settings = read_federation(tmp_path / "study/federation.toml")
    assert settings.strategy.name == "fedavg"
    assert method in next(describe_training(settings))


def test_paragraph_names_the_options_of_the_local_optimizer(tmp_path):
    new_federation(tmp_path / "study", epsilon=4.0, mechanism="dp-sgd", sites=2)
    settings = read_federation(tmp_path / "study/federation.toml")
    options = {"momentum": 0.5, "weight_decay": 0.02, "proximal_mu": 0.1, "schedule": "cosine", "warmup_rounds": 2}
    settings = settings.model_copy(update={"train": settings.train.model_copy(update=options)})
    text = " ".join(describe_training(settings))
    for fact in ("momentum of 0.5", "weight decay of 0.02", "μ = 0.1", "cosine decay", "warm-up of two"):
        assert fact in text


@pytest.mark.parametrize(("epochs", "fact"), [(1, "gradient was clipped"), (3, "input was limited")])
def test_paragraph_says_what_the_mechanism_bounds(tmp_path, epochs, fact):
    """A single step clips each gradient. Several steps need a convex model, and bound its inputs instead."""
    new_federation(tmp_path / "study", epsilon=4.0, mechanism="ornstein-uhlenbeck", sites=2)
    settings = read_federation(tmp_path / "study/federation.toml")
    train = settings.train.model_copy(update={"local_epochs": epochs})
    text = " ".join(describe_training(settings.model_copy(update={"train": train})))
    assert fact in text
