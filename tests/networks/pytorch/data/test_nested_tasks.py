"""Tasks as people write them: several inputs and outputs, rows of different lengths, collate(), pretrained layers.

The first argument of `study` is the privacy: "none", "dp-sgd", "example" (a noised full-batch step, which protects one
example) or "client" (a noised update, which protects a whole site).
"""

import weakref

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, TensorDataset

from fedbucket.networks.pytorch.data.collation import collate_examples, compute_loss
from fedbucket.networks.pytorch.metrics.all_scores import score_constant
from fedbucket.networks.pytorch.metrics.evaluation import evaluate, predictions
from fedbucket.networks.pytorch.metrics.scoring import score
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.protocol.errors import SettingsError, TaskError
from tests.support.neural.tasks import assignment, final_metrics, make_task, separable, study, train_rounds, trainer

X, Y = separable()  # 96 rows of 4 inputs, and their binary labels


class Pair(nn.Module):
    def __init__(self):
        super().__init__()
        self.left = nn.Linear(2, 2)
        self.right = nn.Linear(2, 2)

    def forward(self, image, clinical):
        return self.left(image) + self.right(clinical)


class OneDict(Pair):
    def forward(self, batch):
        return super().forward(batch["image"], batch["extra"]["clinical"])


class TwoHeads(nn.Linear):
    def forward(self, x):
        output = super().forward(x)
        return {"class": output[:, :2], "value": output[:, 2]}


def two_heads_loss(output, target):
    labels, values = target
    class_loss = functional.cross_entropy(output["class"], labels)
    value_loss = (output["value"] - values).square().mean()
    return class_loss + value_loss / 9  # give the regression head a small weight


def two_heads_metrics(output, target):
    labels, _ = target
    is_correct = output["class"].argmax(1) == labels
    return {"accuracy": is_correct.float().mean()}


class Bag(nn.Linear):
    """Classifies the mean of a variable number of tiles (vectors), as in multiple-instance learning."""

    def forward(self, tiles, mask=None):
        if mask is None:
            mask = torch.ones(tiles.shape[:2])
        tile_sums = (tiles * mask[..., None]).sum(1)
        tile_counts = mask.sum(1, keepdim=True).clamp(min=1)
        return super().forward(tile_sums / tile_counts)


def bags(*_):
    """Return examples whose inputs are bags of one, two or three identical tiles."""
    examples = []
    for index, (x, y) in enumerate(zip(X, Y, strict=True)):
        tile_count = 1 + index % 3
        examples.append((x.repeat(tile_count, 1), y))
    return examples


def pad_bags(examples):
    tiles, labels = zip(*examples, strict=True)
    masks = [torch.ones(len(bag)) for bag in tiles]
    inputs = {"tiles": pad_sequence(tiles, batch_first=True), "mask": pad_sequence(masks, batch_first=True)}
    return inputs, torch.stack(labels)


def stack_slices(examples):
    """Collate bags so that each tile becomes a row of the batch, with its bag's label."""
    return torch.cat([tiles for tiles, _ in examples]), torch.cat([y.expand(len(tiles)) for tiles, y in examples])


def pretrained():
    """Return a model whose first layer is a frozen batch norm with non-default statistics."""
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        norm = nn.BatchNorm1d(4)
        norm.running_var.fill_(2.0)
    return nn.Sequential(norm.requires_grad_(requires_grad=False), nn.Linear(4, 2))


def rows(make):
    """Return a task's data() function, whose examples are `make(inputs, label)`."""

    def data(*_):
        return [make(x, int(y)) for x, y in zip(X, Y, strict=True)]

    return data


def as_tuple(x, y):
    image, clinical = x.chunk(2)
    return (image, clinical), y


def as_keywords(x, y):
    image, clinical = x.chunk(2)
    return {"clinical": clinical.tolist(), "image": image.numpy()}, y


def as_nested_dict(x, y):
    image, clinical = x.chunk(2)
    return {"image": image, "extra": {"clinical": clinical}}, y


TASKS = {
    "tuple": {"model": Pair, "data": rows(as_tuple)},
    "keywords": {"model": Pair, "data": rows(as_keywords)},
    "one dict": {"model": OneDict, "data": rows(as_nested_dict)},
    "two outputs": {
        "model": lambda: TwoHeads(4, 3),
        "data": rows(lambda x, y: (x, (y, x[1]))),
        "loss": two_heads_loss,
        "metrics": two_heads_metrics,
    },
    "different lengths": {"model": lambda: Bag(4, 2), "data": bags},
    "collate": {"model": lambda: Bag(4, 2), "data": bags, "collate": pad_bags},
    "several rows": {"model": lambda: nn.Linear(4, 2), "data": bags, "collate": stack_slices},
}


@pytest.mark.parametrize("privacy", ["none", pytest.param("dp-sgd", marks=pytest.mark.lengthy), "example"])
@pytest.mark.parametrize("kind", TASKS)
def test_nested_task_trains(kind, privacy):
    assert final_metrics(make_task(**TASKS[kind]), study(privacy, learning_rate=2.0))["accuracy"] > 0.8


@pytest.mark.parametrize("kind", TASKS)
def test_nested_task_has_scores_and_a_constant_baseline(kind):
    task = make_task(**TASKS[kind])
    module = train_rounds(task, study("none"))
    data = task.data("", "test")
    scores = score(task, module, data)
    constant = score_constant(task, module, data, data)
    assert scores.rows == 96
    assert len(scores.partial) == 20  # one result per jackknife group
    assert scores.metrics["accuracy"] > 0.8
    assert 0.4 < constant.metrics["accuracy"] < 0.6


def test_ragged_rows_give_the_loss_of_the_padded_batch():
    def spread(output, target):
        """Return a loss that is not a mean over rows, and so must see the whole batch at once."""
        return (output[:, 0] * target).std()

    module = Bag(4, 2)

    def batch_loss(kind, **functions):
        task = make_task(**TASKS[kind], **functions)
        return compute_loss(task, module, collate_examples(task, bags()[:10]), "cpu").item()

    assert batch_loss("different lengths") == pytest.approx(batch_loss("collate"))
    assert batch_loss("different lengths", loss=spread) == pytest.approx(batch_loss("collate", loss=spread))


def test_under_privacy_collate_never_sees_two_rows_in_training():
    sizes = set()

    def recording_collate(examples):
        sizes.add(len(examples))
        return pad_bags(examples)

    task = make_task(**TASKS["collate"] | {"collate": recording_collate})
    settings = study("dp-sgd")
    # These flags include the checks that a real site runs before its first round.
    trainer(task, settings, deployed=True)(assignment(settings, initial_model(task, settings), is_first=True))
    assert sizes == {1}


def test_collated_examples_of_one_shape_share_passes():
    passes = []
    module = Bag(4, 2)
    module.register_forward_hook(lambda *_: passes.append(1))

    def same_shape_bags(*_):
        single_tile_bags = bags()[::3]
        return single_tile_bags * 3  # 96 examples again

    task = make_task(model=lambda: module, data=same_shape_bags, collate=pad_bags)
    settings = study("example")
    trainer(task, settings)(assignment(settings, initial_model(task, settings)))
    training_passes = 96 / 16  # 16 examples per forward pass
    trial_passes = 6  # before it trains, the trainer tests the model on synthetic rows, and measures their memory
    assert len(passes) <= training_passes + trial_passes


def test_repeated_rows_of_an_example_count_once():
    module = nn.Linear(4, 2)
    task = make_task(**TASKS["several rows"])
    single = [(x.repeat(1, 1), y) for x, y in zip(X, Y, strict=True)]
    fourfold = [(x.repeat(4, 1), y) for x, y in zip(X, Y, strict=True)]
    assert score(task, module, fourfold) == score(task, module, single)
    is_correct = module(X).argmax(1) == Y
    assert count_correct(task, module, bags(), "cpu", slots=np.arange(96)) == is_correct.sum()


@pytest.mark.parametrize("privacy", ["none", "client"])
def test_changing_a_frozen_weight_fails_the_round(privacy):
    def train(module, _, round_):
        module[0].requires_grad_(round_ == 2)  # unfreeze the batch norm in the third round
        functional.cross_entropy(module(X), Y).backward()
        torch.optim.SGD(module.parameters(), lr=0.1).step()

    task = make_task(model=pretrained, data=lambda *_: None, train=train)
    train_rounds(task, study(privacy, rounds=2))
    with pytest.raises(TaskError, match=r"frozen weight 0\.weight"):
        train_rounds(task, study(privacy, rounds=3))


def test_a_weight_that_training_adds_is_reported(caplog):
    def add_layer(module, *_):
        return module.append(nn.Linear(2, 2))

    task = make_task(model=pretrained, data=lambda *_: None, train=add_layer)
    settings = study("none")
    trainer(task, settings)(assignment(settings, initial_model(task, settings)))
    assert "added the weight 2.weight" in caplog.text


@pytest.mark.lengthy
def test_private_training_holds_few_lazy_rows():
    alive = weakref.WeakSet()
    alive_counts = []

    class Files(Dataset):
        def __len__(self):
            return 400

        def __getitem__(self, index):
            row = X[index % 96].repeat(2**14)  # 2¹⁶ values, or 256 KiB
            alive.add(row)
            alive_counts.append(len(alive))
            return row, index % 2

    def collate_one(examples):
        ((row, label),) = examples
        batch = row[None]
        alive.add(batch)
        return batch, torch.tensor([label])

    task = make_task(model=lambda: nn.Linear(2**16, 2), data=lambda *_: Files(), collate=collate_one)
    settings = study("example", examples=400)
    trainer(task, settings)(assignment(settings, initial_model(task, settings)))
    assert len(alive_counts) >= 400
    # The trainer loads up to 16 MiB at a time, which is 64 rows. Each is in `alive` twice: as a row and as a batch.
    assert max(alive_counts) < 140


def test_evaluation_skips_ignored_labels_and_limits_memory():
    sizes = []

    class Copy(nn.Module):
        def forward(self, tokens):
            sizes.append(len(tokens))
            return functional.one_hot(tokens, 2**17).float().transpose(1, 2)

    tokens = torch.arange(80).reshape(20, 4)
    labels = torch.where(tokens % 4 < 2, tokens, -100)  # torch ignores the label -100: here, half of each row
    labels[0, 0] = 7  # the only wrong prediction among the 40 labels that count
    task = make_task(model=Copy, data=lambda *_: None)
    assert evaluate(task, Copy(), TensorDataset(tokens, labels), "cpu") == {"accuracy": 39 / 40}
    assert max(sizes) == 8  # a batch may have 2²² output elements, and a row has 4·2¹⁷


def test_custom_metrics_get_padded_outputs_and_labels():
    data = [(torch.ones(length, 2), torch.ones(length).long()) for length in (1, 3)]
    output, target = predictions(make_task(model=nn.Identity, data=lambda *_: None), nn.Identity(), data, "cpu")
    assert output.sum(dim=2).tolist() == [[2, 0, 0], [2, 2, 2]]
    assert target.tolist() == [[1, -100, -100], [1, 1, 1]]


@pytest.mark.parametrize("privacy", ["dp-sgd", "example", "client"])
def test_a_frozen_batch_norm_trains_and_keeps_its_statistics(privacy):
    task = make_task(model=pretrained, data=lambda *_: TensorDataset(X, Y))
    module = train_rounds(task, study(privacy, learning_rate=2.0))
    assert evaluate(task, module, task.data("", "test"), "cpu")["accuracy"] > 0.8
    assert module[0].running_var.tolist() == [2.0] * 4


class MixedPrecision(nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()


def test_a_model_under_autocast_trains_privately():
    task = make_task(
        model=lambda: MixedPrecision(nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 2)),
        data=lambda *_: TensorDataset(X, Y),
    )
    assert final_metrics(task, study("dp-sgd", learning_rate=0.5))["accuracy"] > 0.8
    assert not torch.is_autocast_enabled("cpu")


@pytest.mark.parametrize(
    ("name", "kind"), [("sgd", torch.optim.SGD), ("adam", torch.optim.Adam), ("adamw", torch.optim.AdamW)]
)
def test_weight_decay_and_a_schedule_are_those_of_torch(name, kind):
    task = make_task(model=lambda: nn.Linear(4, 2), data=lambda *_: TensorDataset(X, Y))
    train = {"optimizer": name, "learning_rate": 0.1, "weight_decay": 0.5, "local_epochs": 2}
    expected = train_rounds(task, study("none", rounds=1, learning_rate=1e-30))  # in effect, the initial model
    for factor in (0.5, 1, 0.75, 0.25):  # one round of warm-up, then cosine decay
        optimizer = kind(expected.parameters(), lr=0.1 * factor, weight_decay=0.5)
        for _ in range(2):
            optimizer.zero_grad()
            functional.cross_entropy(expected(X), Y).backward()
            optimizer.step()
    trained = train_rounds(task, study("none", rounds=4, schedule="cosine", warmup_rounds=1, **train))
    torch.testing.assert_close(trained.weight, expected.weight)


@pytest.mark.lengthy
def test_dp_sgd_follows_the_schedule_and_decays_weights():
    task = make_task(model=lambda: nn.Linear(4, 2), data=lambda *_: TensorDataset(X, Y))

    def step(round_, **train):
        settings = study("dp-sgd", rounds=4, learning_rate=1e-3, optimizer="adamw", **train)
        return trainer(task, settings)(assignment(settings, initial_model(task, settings), round_)).difference["weight"]

    # In the last of four rounds, the linear schedule has lowered the learning rate to a quarter.
    assert step(3, schedule="linear") == pytest.approx(step(3) / 4, rel=0.02, abs=1e-6)
    with_decay = step(0, weight_decay=100.0)
    without_decay = step(0)
    assert abs(with_decay).max() > 10 * abs(without_decay).max()


@pytest.mark.parametrize("train", [{"weight_decay": 0.1}, {"schedule": "linear"}, {"optimizer": "adamw"}])
def test_full_batch_mechanism_refuses_uncovered_settings(train):
    with pytest.raises(SettingsError, match="dp-sgd"):
        study("example", **train)
