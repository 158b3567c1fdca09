"""A script's study with one site, which is enough to see what a site computes and reports."""

import logging
import tempfile
import warnings
from contextlib import contextmanager
from pathlib import Path

import torch

import fedbucket
from tests.support.federations.connected import Federation

FEDAVG = {"epsilon": None, "local_epochs": 1, "rounds": 2, "batch_size": 32}
ONE_STEP = {"epsilon": None, "rounds": 2}
PRIVATE = {"epsilon": 8, "rounds": 2}


class ScriptSite:
    """The site "north" of a started study. `options` are those of `new_from_model`."""

    def __init__(self, folder, model, examples, device="cpu", edit=lambda text: text, **options):
        folder = Path(tempfile.mkdtemp(dir=folder))
        fedbucket.new_from_model(folder / "loop", model, {"north": examples}, **options)
        client_file = folder / "loop/clients/north.toml"
        client_file.write_text(f'device = "{device}"\n{client_file.read_text()}')
        self.federation = Federation(folder, edit=edit)
        self.client = self.federation.connect()

    def rounds(self):
        """Yield each round, and close it afterwards."""
        for round_ in self.client.rounds(timeout=0):
            yield round_
            self.federation.sweep()

    def train(self, *arguments, **options):
        """Answer all rounds by `round.train`, and return the final weights."""
        for round_ in self.rounds():
            round_.train(*arguments, **options)
        return self.client.final_model().weights


@contextmanager
def collect_warnings():
    """Yield a list that gets the texts of all warnings of the block, whether they are logged or issued."""
    texts = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: texts.append(record.getMessage())
    logger = logging.getLogger("fedbucket")
    logger.addHandler(handler)
    try:
        with warnings.catch_warnings(action="always"):
            warnings.showwarning = lambda message, *_, **__: texts.append(str(message))
            yield texts
    finally:
        logger.removeHandler(handler)


def draw_classes(rows, classes=3, seed=0):
    """Return four inputs per row, and labels that follow from them in part."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(classes, (rows,), generator=generator, device="cpu")
    return torch.randn(rows, 4, generator=generator, device="cpu") + labels[:, None], labels


def build_network(outputs=3):
    """Return the same small network at every call."""
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, outputs))
