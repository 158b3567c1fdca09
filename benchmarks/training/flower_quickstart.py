"""What `benchmarks.bridge` runs in Flower's environment: the quickstart's data, and its app in Flower's own simulation.

The quickstart downloads CIFAR-10 with two libraries. Here digits in the same form stand in for it, and this module for
what the app imports of `flwr_datasets` and `torchvision`.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, Dataset

CLIENTS, TRAINED = 5, 1500  # of 1,797 images; the rest is for testing
CONFIG = {"local-epochs": 2, "lr": 0.001}
Transform = Callable[[Any], Any]


def images() -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Return images of shape (n, 3, 32, 32) from 0 to 1, and their classes, in an order that is always the same."""
    pixels, classes = load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(classes))
    large = np.kron(pixels[order].reshape(-1, 8, 8), np.ones((4, 4))) / 16
    return np.repeat(large[:, None], 3, axis=1).astype(np.float32), classes[order]


class Rows(Dataset[dict[str, Any]]):
    """Some images, as the library `datasets` gives them."""

    def __init__(self, chosen: slice, transform: Transform = lambda batch: batch) -> None:
        self._images, self._classes = (array[chosen] for array in images())
        self._chosen = chosen
        self._transform = transform

    def __len__(self) -> int:
        return len(self._classes)

    def __getitem__(self, row: int) -> dict[str, Any]:
        batch = self._transform({"img": [self._images[row]], "label": [int(self._classes[row])]})
        return {name: values[0] for name, values in batch.items()}

    def train_test_split(self, test_size: float, seed: int) -> "Split":
        """Return the first images to train on, and the last to test on."""
        start, stop, step = self._chosen.indices(TRAINED)
        cut = start + int(len(self) * (1 - test_size)) * step
        return Split({"train": slice(start, cut, step), "test": slice(cut, stop, step)})


class Split(NamedTuple):
    """Parts of a client's images."""

    parts: Mapping[str, slice]

    def with_transform(self, transform: Transform) -> dict[str, Rows]:
        """Return the parts, each image transformed when it is read."""
        return {name: Rows(chosen, transform) for name, chosen in self.parts.items()}


class IidPartitioner(NamedTuple):
    """Deals the images out to the clients."""

    num_partitions: int


class FederatedDataset:
    """All clients' images."""

    def __init__(self, dataset: str, partitioners: Mapping[str, IidPartitioner]) -> None:
        self._clients = partitioners["train"].num_partitions

    def load_partition(self, number: int) -> Rows:
        """Return a client's images."""
        return Rows(slice(number, TRAINED, self._clients))


def Compose(steps: list[Transform]) -> Transform:  # noqa: N802 - torchvision's name, like the two below
    """Return all steps as one."""

    def composed(image: Any) -> Any:
        for step in steps:
            image = step(image)
        return image

    return composed


def ToTensor() -> Transform:  # noqa: N802
    """Return what makes a tensor of an image."""
    return torch.from_numpy


def Normalize(mean: tuple[float, ...], std: tuple[float, ...]) -> Transform:  # noqa: N802
    """Return what scales each channel."""
    return lambda image: (image - torch.tensor(mean)[:, None, None]) / torch.tensor(std)[:, None, None]


def main() -> None:
    """Print how many of the test images the model of the run `runs/quickstart` gets right, and how many Flower's."""
    from flwr.app import ArrayRecord, ConfigRecord, Context, Message
    from flwr.clientapp import ClientApp
    from flwr.serverapp import Grid, ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation
    from quickstart.client_app import app  # type: ignore[import-not-found] # Flower's template, made by the caller
    from quickstart.task import Net, apply_transforms, test  # type: ignore[import-not-found]

    import fedbucket

    run = fedbucket.open("quickstart")
    tested = DataLoader(Rows(slice(TRAINED, None), apply_transforms), batch_size=64)
    found = {"fedbucket": test(run.model(), tested, "cpu")[1]}
    server = ServerApp()
    client = ClientApp()

    @client.train()  # type: ignore[untyped-decorator]
    def train(message: Message, context: Context) -> Message:
        """Hand the app its run config, for which a simulation that is called from Python has no place."""
        return app(message, Context(context.run_id, context.node_id, context.node_config, context.state, CONFIG))

    @server.main()  # type: ignore[untyped-decorator]
    def serve(grid: Grid, context: Context) -> None:
        first = ArrayRecord({name: torch.from_numpy(array) for name, array in run.weights(0).items()})
        everybody = {"fraction_train": 1.0, "fraction_evaluate": 0.0, "min_available_nodes": CLIENTS}
        strategy = FedAvg(**everybody, min_train_nodes=CLIENTS)
        config = ConfigRecord({"lr": CONFIG["lr"]})
        last = strategy.start(grid=grid, initial_arrays=first, train_config=config, num_rounds=len(run.rounds))
        model = Net()
        model.load_state_dict(last.arrays.to_torch_state_dict())
        found["flower"] = test(model, tested, "cpu")[1]

    run_simulation(server, client, CLIENTS, backend_config={"client_resources": {"num_cpus": 1, "num_gpus": 0.0}})
    print(json.dumps(found))


if __name__ == "__main__":
    main()
