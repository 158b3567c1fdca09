"""The part of `bridge.py` that runs in Flower's environment: the data, and the app in Flower's simulation.

The quickstart downloads CIFAR-10 with `flwr_datasets` and `torchvision`. This module has stand-ins for the names that
the quickstart imports from those libraries. They supply scikit-learn's digits, in the shape of CIFAR-10.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, Dataset

CLIENTS = 5
TRAINED = 1500  # the clients have this many of the 1,797 images; the rest are the test set
CONFIG = {"local-epochs": 2, "lr": 0.001}
Transform = Callable[[Any], Any]


def images() -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Return images of shape (n, 3, 32, 32) with values from 0 to 1, and their classes, in a fixed shuffled order."""
    pixels, classes = load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(classes))
    # Each pixel becomes 4 × 4 pixels. The digits' grey values range from 0 to 16.
    large = np.kron(pixels[order].reshape(-1, 8, 8), np.ones((4, 4))) / 16
    return np.repeat(large[:, None], 3, axis=1).astype(np.float32), classes[order]


class Rows(Dataset[dict[str, Any]]):
    """A slice of the images, with the interface of a Hugging Face data set."""

    def __init__(self, selection: slice, transform: Transform = lambda batch: batch) -> None:
        pixels, classes = images()
        self._images = pixels[selection]
        self._classes = classes[selection]
        self._selection = selection
        self._transform = transform

    def __len__(self) -> int:
        return len(self._classes)

    def __getitem__(self, row: int) -> dict[str, Any]:
        batch = self._transform({"img": [self._images[row]], "label": [int(self._classes[row])]})
        return {name: values[0] for name, values in batch.items()}

    def train_test_split(self, test_size: float, seed: int) -> "Split":
        """Return the first images to train on, and the last to test on."""
        # A client holds every `step`-th image, so its image number k has the index start + k·step in the whole set.
        start, stop, step = self._selection.indices(TRAINED)
        training_count = int(len(self) * (1 - test_size))
        cut = start + training_count * step
        return Split({"train": slice(start, cut, step), "test": slice(cut, stop, step)})


class Split(NamedTuple):
    """The training and test parts of a client's images."""

    parts: Mapping[str, slice]

    def with_transform(self, transform: Transform) -> dict[str, Rows]:
        """Return the parts, each image transformed when it is read."""
        return {name: Rows(selection, transform) for name, selection in self.parts.items()}


class IidPartitioner(NamedTuple):
    """Holds the number of clients among which the images are divided."""

    num_partitions: int


class FederatedDataset:
    """All clients' images."""

    def __init__(self, dataset: str, partitioners: Mapping[str, IidPartitioner]) -> None:
        self._clients = partitioners["train"].num_partitions

    def load_partition(self, number: int) -> Rows:
        """Return a client's images."""
        return Rows(slice(number, TRAINED, self._clients))


def Compose(steps: list[Transform]) -> Transform:  # noqa: N802 - torchvision's name, like the two below
    """Return a transform that applies the steps in order."""

    def composed(image: Any) -> Any:
        for step in steps:
            image = step(image)
        return image

    return composed


def ToTensor() -> Transform:  # noqa: N802
    """Return the transform from an array to a tensor."""
    return torch.from_numpy


def Normalize(mean: tuple[float, ...], std: tuple[float, ...]) -> Transform:  # noqa: N802
    """Return the transform that standardises each channel."""

    def standardise(image: torch.Tensor) -> torch.Tensor:
        # The two new axes broadcast over the image's height and width.
        channel_means = torch.tensor(mean)[:, None, None]
        channel_sds = torch.tensor(std)[:, None, None]
        return (image - channel_means) / channel_sds

    return standardise


def main() -> None:
    """Print the test accuracy of fedbucket's run `runs/quickstart`, and of the same app in Flower's simulation."""
    from flwr.app import ArrayRecord, ConfigRecord, Context, Message
    from flwr.clientapp import ClientApp
    from flwr.serverapp import Grid, ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation
    from quickstart.client_app import app  # type: ignore[import-not-found] # Flower's template, made by the caller
    from quickstart.task import Net, apply_transforms, test  # type: ignore[import-not-found]

    import fedbucket

    run = fedbucket.open("quickstart")
    test_loader = DataLoader(Rows(slice(TRAINED, None), apply_transforms), batch_size=64)
    accuracies = {}
    _loss, accuracies["fedbucket"] = test(run.model(), test_loader, "cpu")
    server = ServerApp()
    client = ClientApp()

    @client.train()  # type: ignore[untyped-decorator]
    def train(message: Message, context: Context) -> Message:
        """Call the app with CONFIG as its run config. `run_simulation` has no argument to set the run config."""
        return app(message, Context(context.run_id, context.node_id, context.node_config, context.state, CONFIG))

    @server.main()  # type: ignore[untyped-decorator]
    def serve(grid: Grid, context: Context) -> None:
        initial_state = {name: torch.from_numpy(array) for name, array in run.weights(0).items()}
        initial_arrays = ArrayRecord(initial_state)
        strategy = FedAvg(
            fraction_train=1.0, fraction_evaluate=0.0, min_available_nodes=CLIENTS, min_train_nodes=CLIENTS
        )
        config = ConfigRecord({"lr": CONFIG["lr"]})
        final_result = strategy.start(
            grid=grid, initial_arrays=initial_arrays, train_config=config, num_rounds=len(run.rounds)
        )
        model = Net()
        model.load_state_dict(final_result.arrays.to_torch_state_dict())
        _loss, accuracies["flower"] = test(model, test_loader, "cpu")

    run_simulation(server, client, CLIENTS, backend_config={"client_resources": {"num_cpus": 1, "num_gpus": 0.0}})
    print(json.dumps(accuracies))


if __name__ == "__main__":
    main()
