"""Every kind of study, as a user runs it. Each scenario starts in an empty working directory.

`python -m tests.reference` runs each scenario under two commits, and compares the outputs that its `transcript`
records. Internal modules may differ between commits, so scenarios use only the command line and `import fedbucket`.
"""

import re
from contextlib import chdir, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

import numpy as np
from pydantic import BaseModel

import fedbucket
from tests.reference.inputs import SITE_ROWS, make_table, write_encoder, write_tables

STUDY = "study/federation.toml"
CLIENT = "study/clients/a.toml"
_MESSY_COLUMNS = "dose route weight ward admitted country"
_SURVIVAL = "--time days --event outcome=ill --group route"
_SCORE = 'link = "logit"\nintercept = -2.6\n[coefficients]\ndose = 0.11\n'
_MAX_POLLS = 60
_STRATEGIES = {
    "fedavgm": "",
    "fedadam": "--set strategy.learning_rate=0.1",
    "fedyogi": "--set strategy.learning_rate=0.1",
    "fedadagrad": "--set strategy.learning_rate=0.1",
    "median": "",
    "trimmed-mean": "--set strategy.byzantine=1",
    "multi-krum": "--set strategy.byzantine=1",
}


def create_study(transcript, columns, options):
    """Write the sites' tables with these space-separated columns, and run `new`. The default target is the last one."""
    write_tables(columns)
    transcript.run(f"new study {options} --from a.csv b.csv c.csv")


def shorten_study(rounds=3):
    settings = Path(STUDY)
    settings.write_text(re.sub(r"(?m)^rounds = \d+", f"rounds = {rounds}", settings.read_text()))


def run_study(transcript, exports=()):
    transcript.run(f"run {STUDY} --out run --verbose")
    transcript.run("report run --json")
    for form in ("csv", *exports):
        transcript.run(f"export run --to {form}")


def inspect_run(transcript, client):
    transcript.run(f"settings {STUDY}")
    transcript.run("report run")
    transcript.run_with_json("status run")
    transcript.run_with_json("verify run")
    transcript.run_with_json(f"privacy ledger {client} --run run")


def prediction(columns, options, transcript, exports=()):
    create_study(transcript, columns, options)
    shorten_study()
    transcript.run_with_json(f"check {CLIENT}")
    run_study(transcript, exports)
    transcript.run(f"predict run new.csv --client {CLIENT} --out predictions.csv")


def additive_binary(transcript):
    prediction(f"{_MESSY_COLUMNS} outcome", "--site-effects", transcript, exports=("json", "svg", "docx", "onnx"))
    inspect_run(transcript, CLIENT)
    transcript.run("predict run new.csv --keep patient_id --out average-site.csv")


def additive_all_rounds(transcript):
    """Keep the default number of rounds, because the solvers use momentum only after their first steps."""
    for target in ("outcome", "grade", "pressure"):
        write_tables(f"dose route {target}")
        transcript.run(f"new {target} --no-secure-aggregation --from a.csv b.csv c.csv")
        transcript.run(f"run {target}/federation.toml --simulate --no-baselines")


def regression(columns, options, transcript, predict=""):
    """Run a regression. `predict` holds extra options for `fedbucket predict`, or is None to skip that command."""
    create_study(transcript, columns, options)
    transcript.run(f"check {CLIENT}")
    transcript.run(f"sheet {STUDY}")
    run_study(transcript)
    if predict is not None:
        transcript.run(f"predict run new.csv --client {CLIENT} --out predictions.csv {predict}")


def statistics(options, transcript):
    create_study(transcript, f"{_MESSY_COLUMNS} outcome", options)
    transcript.run_with_json(f"statistics {STUDY} --out counts --counts --per-site")
    transcript.run_with_json(f"statistics {STUDY} --out run --by route")


def validation(options, transcript):
    Path("score.toml").write_text(_SCORE)
    create_study(transcript, "dose route outcome", f"--validate score.toml --event outcome=ill {options}")
    run_study(transcript)


def bad_input(transcript):
    create_study(transcript, f"patient_id {_MESSY_COLUMNS} outcome", "")
    table = make_table(200, 0)
    table.drop(columns="dose").to_csv("a.csv", index=False)
    table.assign(weight=table.weight * 1000, route="Oral", dose="<5").to_csv("c.csv", index=False)
    transcript.run_with_json(f"check {STUDY}", may_fail=True)
    transcript.run(f"run {STUDY}", may_fail=True)
    transcript.run(f"run {STUDY} --set privacy.epsilon=-1 --set round.qorum=2", may_fail=True)
    transcript.run("new other --from b.csv c.csv --target outcom", may_fail=True)
    transcript.run("predict a.csv new.csv", may_fail=True)
    transcript.run("reprot", may_fail=True)


def task(options, transcript):
    transcript.run(f"new study {options}")
    shorten_study(rounds=2)
    run_study(transcript)
    transcript.run_with_json("verify run")


def strategies(transcript):
    transcript.run(f"new study --template sklearn --sites 5 {_PLAIN}")
    shorten_study(rounds=2)
    for name, options in _STRATEGIES.items():
        changes = f"--set round.quorum=5 --set strategy.name={name} {options}"
        omits_a_site = name == "multi-krum"  # a run that never averages some site exits with status 4
        transcript.run(f"run {STUDY} --out {name} --simulate --no-baselines {changes}", may_fail=omits_a_site)
    transcript.run_with_json(f"compare {' '.join(_STRATEGIES)} --page compared.html")


def encoder(transcript):
    with transcript.capture("encoder"):
        write_encoder("encoder")
    prediction("note outcome", "--target outcome --text note --encoder encoder", transcript)


def python_api(transcript):
    table = make_table(900, 0)[["dose", "route", "weight", "outcome"]].dropna()
    table["site"] = np.resize(list(SITE_ROWS), len(table))
    with transcript.capture("api"):
        study = fedbucket.new(table, site="site", target="outcome", model="glm", main_input="dose", privacy=False)
        run = study.run()
        print(run.result)
        for name, result_table in run.result.tables.items():
            result_table.frame().to_csv(f"result-{name}.csv")
        probabilities = run.model().at_site("a").predict_proba(table[:10])
        transcript.save("probabilities", np.asarray(probabilities).tolist())
        inputs = table[["dose", "route"]]
        estimator = fedbucket.FederatedClassifier().fit(inputs, table.outcome, sites=table.site)
        estimator_probabilities = estimator.predict_proba(inputs[:10], sites=table.site[:10])
        transcript.save("estimator", estimator_probabilities.tolist())


def poll_until_finished(transcript, parent, study_folder, poll_clients):
    for _ in range(_MAX_POLLS):
        transcript.run(f"parent run --parent {parent} --once")
        poll_clients()
        if Path(study_folder, "finished.json").exists():
            return
    raise RuntimeError(f"{study_folder} did not finish in {_MAX_POLLS} polls")


def submit_weights(round_):
    # An arbitrary, repeatable change stands in for training.
    trained_weights = {name: 0.9 * array + 0.7 for name, array in round_.weights.items()}
    round_.submit(trained_weights)


def train_privately(round_):
    import torch

    inputs = torch.linspace(-2, 2, 150).reshape(50, 3)
    dataset = torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())
    round_.train(torch.nn.Linear(3, 2), dataset, torch.nn.functional.cross_entropy)


def own_loop(options, answer_round, transcript):
    parent = Path("parent").resolve().as_uri()
    np.savez("initial.npz", weight=np.eye(2, 3, dtype="float32"), bias=np.zeros(2, dtype="float32"))
    sites = "--client a=50 --client b=50 --client c=50"
    transcript.run(f"new study --weights initial.npz {sites} --epsilon 8 --rounds 2 {options}")
    transcript.run(f"start {STUDY} --parent {parent}")
    (published,) = Path("parent").rglob("federation.json")
    digest = sha256(published.read_bytes()).hexdigest()
    clients = sorted(Path("study/clients").glob("*.toml"))
    for client in clients:
        state = Path("private", client.stem).resolve().as_uri()
        # `state` must precede all TOML tables. The appended keys join the file's last table, its [[agreement]].
        agreement = f'parent = "{parent}"\nsettings_sha256 = "{digest}"\n'
        client.write_text(f'state = "{state}"\ntrial = true\n{client.read_text()}{agreement}')
        transcript.run(f"privacy open {client}")

    def poll_clients():
        for client in clients:
            with suppress(TimeoutError, StopIteration):  # no round is open, or the study has ended
                answer_round(next(fedbucket.connect(client).rounds(timeout=0)))

    with transcript.capture("loop"):
        poll_until_finished(transcript, parent, published.parent, poll_clients)
    transcript.run_with_json(f"verify --parent {parent}")
    transcript.run_with_json(f"privacy ledger {CLIENT}")


def consortium(transcript):
    parent = Path("parent").resolve().as_uri()
    create_study(transcript, "dose route weight outcome", "")
    shorten_study(rounds=2)
    transcript.run(f"sheet {STUDY} --purpose Risk")
    transcript.run(f"invite {STUDY} --parent {parent} --name grove")
    for site in SITE_ROWS:
        Path(site).mkdir()
        with chdir(site):
            transcript.run(f"join ../grove.invitation.json --id {site} --data ../{site}.csv --budget 10")
    admitted = transcript.run(f"admit a/a.card.json b/b.card.json c/c.card.json --parent {parent}")
    fingerprint = re.search(r"\w{4}(-\w{4}){7}", admitted)[0]
    for seed, site in enumerate(SITE_ROWS):
        with chdir(site):
            make_table(150, seed).to_parquet("visits.parquet")
            transcript.run("offer client.toml --table visits --data visits.parquet --yes")

    def poll_clients():
        for site in SITE_ROWS:
            transcript.run(f"client run {site}/client.toml --once")

    proposals = {"count": f"{STUDY} --counts --table visits", "risk": STUDY, "validation": "--validate risk"}
    for name, proposal in proposals.items():
        study = f"--parent {parent} --study {name}"
        transcript.run(f"start {proposal} --name {name} --parent {parent} --purpose Risk --verbose")
        transcript.run_with_json("approve a/client.toml --show")
        transcript.run_with_json(f"status {study}")
        for site in SITE_ROWS:
            transcript.run(f"approve {site}/client.toml --yes --fingerprint {fingerprint}")
        poll_until_finished(transcript, parent, f"parent/grove/public/{name}", poll_clients)
        transcript.run_with_json(f"status {study}")
        transcript.run_with_json(f"verify {study}")
        transcript.run(f"report {study} --out {name}.html")
    transcript.run_with_json("client evaluate a/client.toml --study risk")
    transcript.run_with_json("studies a/client.toml")
    transcript.run_with_json("privacy ledger a/client.toml")


def interface(transcript):
    # In the help, a command is one or two words at the start of an indented line.
    command_name = r"[a-z]+(?: [a-z]+)?"  # such as "run" or "privacy calibrate"
    help_text = transcript.run("--help")
    commands = re.findall(rf"^  ({command_name})  ", help_text, re.MULTILINE)
    groups = [command.split()[0] for command in commands]
    for command in sorted({*commands, *groups}):
        transcript.run(f"{command} --help")
    transcript.run_with_json("privacy calibrate --epsilon 4 --delta 1e-5 --rounds 3 --clip-norm 1 --clients 4")
    # Find the settings classes by name, because their modules may differ between the two commits.
    models = {model.__name__: model for model in _list_subclasses(BaseModel)}
    for name in ("FederationSettings", "ClientSettings", "ParentSettings", "LocalSettings"):
        transcript.save(f"{name}.schema", models[name].model_json_schema())


def _list_subclasses(base):
    for subclass in base.__subclasses__():
        yield subclass
        yield from _list_subclasses(subclass)


_UNMASKED = "--no-secure-aggregation"
_PLAIN = "--no-privacy --no-secure-aggregation"
TORCH_SCENARIOS = {
    "torch-table": partial(prediction, "dose route weight outcome", "--model logistic"),
    "torch-table-exact": partial(prediction, "dose route weight pressure", f"--model mlp {_PLAIN}"),
    "torch-exact": partial(task, _PLAIN),
    "torch-ou": partial(task, "--epsilon 4"),
    "torch-dp-sgd": partial(task, "--epsilon 4 --mechanism dp-sgd"),
    "own-loop-torch": partial(own_loop, "--protect example", train_privately),
    "encoder": encoder,
}
SCENARIOS = {
    "interface": interface,
    "bad-input": bad_input,
    "additive-binary": additive_binary,
    "additive-multiclass": partial(prediction, "patient_id dose route grade", f"--person patient_id {_UNMASKED}"),
    "additive-number-exact": partial(prediction, "dose ward pressure", f"--no-site-effects {_PLAIN}"),
    "additive-amount": partial(prediction, "dose route cost", f"--link log --include 'dose >= 8' {_UNMASKED}"),
    "additive-pairs": partial(prediction, "dose route outcome", f"--pairs {_UNMASKED}"),
    "additive-all-rounds": additive_all_rounds,
    "trees": partial(prediction, "dose route weight outcome", "--model trees --no-privacy", exports=["xgboost"]),
    "logistic": partial(regression, "dose route weight outcome", "--model glm --main-input route"),
    "logistic-exact": partial(
        regression, "dose route outcome", "--model glm --no-privacy --per-site --main-input dose"
    ),
    "linear": partial(regression, "dose route pressure", f"--model glm --bounds 70 170 {_UNMASKED}"),
    "poisson-exact": partial(
        regression, "dose days visits", f"--model glm --family poisson --exposure days --robust {_PLAIN}"
    ),
    "survival": partial(regression, "dose route days outcome", f"{_SURVIVAL} {_UNMASKED}", predict="--horizon 60"),
    "cox-exact": partial(regression, "dose route days outcome", f"{_SURVIVAL} --no-privacy", predict="--horizon 60"),
    "curves": partial(regression, "route days outcome", f"{_SURVIVAL} --input ''", predict=None),
    "statistics": partial(statistics, ""),
    "statistics-exact": partial(statistics, "--no-privacy"),
    "validation": partial(validation, "--no-per-site"),
    "validation-exact": partial(validation, "--no-privacy --by route"),
    "numpy-task": partial(task, f"--template sklearn {_PLAIN}"),
    "strategies": strategies,
    "own-loop": partial(own_loop, "", submit_weights),
    "python-api": python_api,
    "consortium": consortium,
    **TORCH_SCENARIOS,  # last, so that the others always run without torch
}
