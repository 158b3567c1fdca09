"""`python -m examples.lora_gpt`: two clients fine-tune distilgpt2 on synthetic messages. Needs the extra "lora"."""

from pathlib import Path

import click
import numpy as np

from examples.prepare import Data, federate, privacy_options

# The topics of the billing, delivery and repair teams. The model learns which team should answer a message.
TOPICS = (
    ("invoice", "payment", "refund", "charge"),
    ("parcel", "shipment", "courier", "package"),
    ("screen", "battery", "motor", "hinge"),
)
FORMS = ("Help with my {}.", "I have a question about the {}.", "The {} is a problem again.", "What about my {}?")
MESSAGES_PER_CLIENT = 96
TEST_MESSAGES = 48


def write_messages(count: int, random: np.random.Generator) -> Data:
    """Return messages, each with the number of the team that handles its topic."""
    teams = random.integers(len(TOPICS), size=count)
    messages = []
    for team in teams:
        form = random.choice(FORMS)
        messages.append(form.format(random.choice(TOPICS[team])))
    return Data(np.array(messages), teams)


@click.command()
@click.option("--seed", default=0, show_default=True, help="Fixes the messages, the initial weights and the batches.")
@privacy_options(epsilon=8.0)
@click.option("--out", type=click.Path(path_type=Path), default=Path("runs/lora-gpt"), show_default=True)
def main(seed: int, epsilon: float | None, out: Path) -> None:
    """Train the adapter. Afterwards, `fedbucket export OUT --to peft` writes it for Hugging Face."""
    random = np.random.default_rng(seed)
    clients = {client: write_messages(MESSAGES_PER_CLIENT, random) for client in ("north", "south")}
    test = write_messages(TEST_MESSAGES, random)
    split = "two sites with synthetic messages"
    federate(Path(__file__).parent, out, "lora-gpt", seed, epsilon, clients, test, split, options=["--no-baselines"])


if __name__ == "__main__":
    main()
