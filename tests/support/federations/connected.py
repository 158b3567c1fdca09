"""A federation that `fedbucket new --weights` creates, with local folders as its buckets."""

import uuid

import numpy as np

import fedbucket
from fedbucket.aggregator import rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol import keys
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import ANY_SIZE, open_store
from fedbucket.protocol.weights import layout
from tests.support.studies.member_folders import run

EXAMPLES = {"north": 300, "south": 200, "west": 100}
INITIAL = {"w": np.zeros((2, 3), np.float32), "scale": np.ones((), np.float32), "steps": np.array(7)}


def run_successfully(*arguments):
    """Run a command that must succeed, and return its output with normalized whitespace."""
    result = run(*arguments)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def create(folder, *options, initial=INITIAL):
    """Create the files of the federation "loop" in `folder`, and return the output of `fedbucket new`.

    Without `--epsilon`, it has no noise, and secure aggregation only if an option asks for it.
    """
    if not any(str(option).startswith("--epsilon") for option in options):
        options = ("--no-privacy", "--no-secure-aggregation", *options)  # a later flag overrides an earlier one
    np.savez(folder / "initial.npz", **initial)
    clients = [f"--client={client}={examples}" for client, examples in EXAMPLES.items()]
    return run_successfully(
        "new", folder / "loop", "--weights", folder / "initial.npz", "--rounds", 2, *clients, *options
    )


def poll(connection):
    """Return the open round, or None."""
    try:
        return next(connection.rounds(timeout=0), None)
    except TimeoutError:
        return None


def shift_weights(weights, by):
    return {name: array + by for name, array in weights.items()}


class Federation:
    """A started federation named "loop", whose clients answer through `fedbucket.connect`.

    Args:
        options: further arguments of `fedbucket new`.
        initial: the weights of model 0.
        edit: rewrites the text of each TOML file before the start.
        is_trial: whether the sites accept the masking keys that `fedbucket new` has made.
    """

    def __init__(self, folder, *options, initial=INITIAL, edit=lambda text: text, is_trial=True):
        if not (folder / "loop").exists():
            create(folder, *options, initial=initial)
        for file in (folder / "loop").rglob("*.toml"):
            file.write_text(edit(file.read_text()))
        self.folder = folder / "loop"
        self.bucket = open_store((folder / "bucket").as_uri())
        self.settings = read_federation(self.folder / "federation.toml")
        for client in self.settings.roster:
            state = f'state = "{(folder / client).as_uri()}"\n' + ("trial = true\n" if is_trial else "")
            agreement_lines = f'parent = "{self.bucket.url}"\nsettings_sha256 = "{self.settings.sha256}"\n'
            client_toml = self.file(client)
            # `state` is a top-level setting, so it goes first. The file's last section is [[agreement]].
            client_toml.write_text(state + client_toml.read_text() + agreement_lines)
            if self.settings.guarantee:  # None without differential privacy
                run_successfully("privacy", "open", client_toml)
        self.start_output = run_successfully("start", self.folder / "federation.toml", "--parent", self.bucket.url)

    def file(self, client="north"):
        return self.folder / "clients" / f"{client}.toml"

    def connect(self, client="north"):
        return fedbucket.connect(self.file(client), quiet=True)

    def sweep(self):
        event_id = uuid.uuid4().hex
        rounds.sweep(rounds.Parent(self.bucket, open_store, time_limit=0), event_id)

    def finish_round(self, train=lambda client, weights: shift_weights(weights, 1)):
        """Submit `train(client, weights)` for every client that has not answered, and close the round."""
        self.answer_round(lambda client, round_: round_.submit(train(client, round_.weights)))

    def answer_round(self, answer):
        """Call answer(client, round) for every client that has not answered, and close the round."""
        for client in EXAMPLES:
            round_ = poll(self.connect(client))
            if round_:
                answer(client, round_)
        self.sweep()
        # With secure aggregation, the clients must poll once more to reveal their shares.
        for client in EXAMPLES:
            poll(self.connect(client))
        self.sweep()

    def model(self, number):
        return layout.load(self.bucket.read(str(keys.Model("loop", number)), limit=ANY_SIZE))

    def upload(self, round_=0):
        """Return the file that north has uploaded in a round."""
        return self.bucket.read(str(keys.Answer("loop", "north", round_)), limit=ANY_SIZE)

    def uploads(self):
        """Return the keys of north's uploads."""
        return [info.key for info in self.bucket.list(keys.updates("loop", "north"))]

    def count_charges(self):
        return len(Ledger(self.connect().state, "data").charges(self.settings.sha256))
