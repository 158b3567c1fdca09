"""`python -m examples.lora_text`: opinions in four kinds of texts; four clients, an adapter."""

import tarfile
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import click
import numpy as np

from examples.prepare import Data, federate, privacy_options

# Hutto and Gilbert, "VADER: A Parsimonious Rule-based Model for Sentiment Analysis of Social Media Text", ICWSM 2014:
# texts, each with the mean of twenty people's ratings from −4 to 4.
TEXTS = Path(__file__).parents[2] / ".cache" / "texts" / "vaderSentiment-0.5.zip"
INSIDE = "vaderSentiment-0.5/additional_resources/hutto_ICWSM_2014.tar.gz"
CLIENTS = {
    "films": "movieReviewSnippets",
    "goods": "amazonReviewSnippets",
    "messages": "tweets",
    "press": "nytEditorialSnippets",
}
CLEAR = 0.5  # who is rated between −.5 and .5 has no clear opinion, and is left out
TRAINED, TESTED = 500, 250  # texts of each client
LENGTH = 24  # tokens of a text that count
BASELINE = """
[baseline_train]
optimizer = "adam"
learning_rate = 0.003
batch_size = 32
"""


def opinions() -> dict[str, list[tuple[str, bool]]]:
    """Return each client's texts, and whether people found the opinion in them good."""
    if not TEXTS.exists():
        command = f"pip download --no-deps --no-binary :all: --dest {TEXTS.parent} vaderSentiment==0.5"
        raise click.ClickException(f"{TEXTS} is missing; it comes by: {command}")
    with ZipFile(TEXTS) as archive, tarfile.open(fileobj=BytesIO(archive.read(INSIDE))) as files:
        found = {}
        for client, name in CLIENTS.items():
            file = files.extractfile(f"hutto_ICWSM_2014/{name}_GroundTruth.txt")
            assert file is not None
            rows = [line.split("\t") for line in file.read().decode("utf-8", errors="replace").splitlines()]
            found[client] = [(text, float(rating) > 0) for _, rating, text in rows if abs(float(rating)) > CLEAR]
    return found


def dealt(seed: int) -> tuple[dict[str, Data], Data]:
    """Return each client's examples, and those of the test set: as many of each client's kind."""
    try:
        from transformers import AutoTokenizer  # here and not above: only this example needs it

        from fedbucket.studies.create.lora_text_task import ENCODER
    except ModuleNotFoundError as error:
        raise click.ClickException(f"{error.name} is missing: pip install '.[lora]'") from error
    random = np.random.default_rng(seed)
    tokenizer = AutoTokenizer.from_pretrained(ENCODER)
    train = {}
    tests = []
    for client, found in opinions().items():
        chosen = [found[index] for index in random.permutation(len(found))[: TRAINED + TESTED]]
        tokens = tokenizer(
            [text for text, _ in chosen], padding="max_length", truncation=True, max_length=LENGTH, return_tensors="np"
        )["input_ids"]
        data = Data(tokens.astype(np.int64), np.array([good for _, good in chosen], np.int64))
        train[client] = data.part(np.arange(TRAINED))
        tests.append(data.part(np.arange(TRAINED, TRAINED + TESTED)))
    inputs, targets = (np.concatenate([getattr(part, of) for part in tests]) for of in ("inputs", "targets"))
    return train, Data(inputs, targets)


@click.command()
@click.option("--seed", default=0, show_default=True, help="Fixes the split, the initial weights and the batch order.")
@privacy_options(epsilon=2.0)
@click.option("--out", type=click.Path(path_type=Path), default=Path("runs/lora-text"), show_default=True)
def main(seed: int, epsilon: float | None, out: Path) -> None:
    """Train an adapter over four clients, each with another kind of texts."""
    clients, test = dealt(seed)
    own = {client: test.part(np.arange(TESTED) + TESTED * number) for number, client in enumerate(clients)}
    split = "four clients: opinions on films, on goods, in messages and in the press"
    federate(
        Path(__file__).parent,
        out,
        "lora-text",
        seed,
        epsilon,
        clients,
        test,
        split,
        baseline=BASELINE,
        held_back=own,
    )


if __name__ == "__main__":
    main()
