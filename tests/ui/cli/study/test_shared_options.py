"""`fedbucket new` accepts each option wherever it has a meaning, and refuses it elsewhere."""

import re
from pathlib import Path

import click
import numpy as np
import pytest

from fedbucket.protocol.settings import flatten_settings, read_federation
from fedbucket.reports.content.study_notices import add_study_notices, list_study_notices
from fedbucket.reports.runs.folder import read_folder
from fedbucket.ui.cli.study.new import command
from tests.support.federations.connected import run_successfully
from tests.support.studies.member_folders import run

TABLES = "--from a.csv b.csv c.csv --target outcome"
SOURCES = {
    "task": "--epsilon 4",
    "script": "--weights w.npz --client a=90 --client b=90 --client c=90 --epsilon 4 --protect example",
    "table": f"{TABLES} --model mlp",
    "deployed": "--deployed . --client a=90 --client b=90 --client c=90",
}


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("w.npz", weight=np.zeros(3))
    for shift, site in enumerate("abc"):
        Path(f"{site}.csv").write_text(
            "dose,outcome\n" + "".join(f"{row % 37 + shift},{row % 2}\n" for row in range(90))
        )
        Path(f"{site}.json").write_text('{"inbox": null}')


def create(options):
    run_successfully("new", "study", *options.split())
    file = Path("study/federation.toml")
    settings = read_federation(file) if "--deployed" in options else read_folder(file).settings  # checks the consent
    return flatten_settings(settings.model_dump(mode="json"))


@pytest.mark.lengthy
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (
            "--rounds 30 --learning-rate 0.1",
            {"rounds": 30, "strategy.learning_rate": 0.1, "strategy.self_tuning": True},
        ),
        ("--clip-norm 2", {"privacy.clip_norm": 2, "strategy.self_tuning": None}),
        ("--no-secure-aggregation --quorum 1", {"secure_aggregation.colluding": None, "round.quorum": 1}),
        ("--share-metrics", {"metrics.share": "open"}),
        (
            "--mechanism dp-sgd --sampling-probability 1",
            {"privacy.mechanism": "dp-sgd", "privacy.sampling_probability": 1},
        ),
    ],
)
def test_every_source_takes_the_training_options(source, options, expected):
    settings = create(f"{SOURCES[source]} {options}")
    assert {name: settings.get(name) for name in expected} == expected


@pytest.mark.parametrize("source", SOURCES)
def test_few_rounds_get_a_warning_of_bias(source):
    assert "far too low" in run_successfully("new", "study", *SOURCES[source].split(), "--rounds", 5)


@pytest.mark.parametrize(
    ("options", "name", "value"),
    [
        (f"{TABLES} --rounds 7", "rounds", 7),
        ("--secure-aggregation", "secure_aggregation.colluding", 1),
        ("--no-privacy --learning-rate 0.2", "train.learning_rate", 0.2),
        ("--template sklearn --epsilon 4 --protect client", "privacy.unit", "client"),
        ("--client lyon=50 --client bern=70 --client graz=60 --client oslo=50", "round.quorum", 4),
    ],
)
def test_further_options_apply(options, name, value):
    assert create(options)[name] == value


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (f"{TABLES} --clip-norm 2", "--clip-norm: the additive model"),
        (f"{TABLES} --protect client", "--person"),
        ("--clip-norm 2 --no-privacy", "cannot be combined with --no-privacy"),
        ("--quorum 2", "--no-secure-aggregation"),
        ("--epsilon 4 --quorum 4", "at most 3"),
        ("--weights w.npz --no-privacy --learning-rate 1", "own code"),
        ("--deployed . --client d=5", "with a card"),
        ("--client ../up=50", "../up"),
    ],
)
def test_a_meaningless_option_is_refused(options, reason):
    assert reason in run("new", "study", *options.split()).output
    assert not Path("study").exists()


def test_the_short_help_names_real_options_and_the_long_one_all():
    short = run("new", "--help").output
    options = [option for option in command.params if isinstance(option, click.Option)]
    flags = {flag for option in options for flag in (*option.opts, *option.secondary_opts)}
    assert len(short.splitlines()) <= 45
    assert set(re.findall(r"--[\w-]+", short)) <= flags
    assert flags - set(re.findall(r"--[\w-]+", run("new", "--help-all").output)) == {"--help-all"}


def test_a_repeated_from_keeps_every_table():
    Path("desktop.ini").write_text("[.ShellClassInfo]")
    create("--from a.csv --from b.csv c.csv desktop.ini --target outcome")
    assert list(read_federation(Path("study/federation.toml")).roster) == ["a", "b", "c"]


def test_the_summary_states_a_chosen_quorum():
    assert "3 must answer" in run_successfully("new", "study", "--epsilon", 4, "--sites", 4, "--quorum", 3)


def test_reviews_and_results_repeat_that_a_table_model_is_not_tuned():
    assert run_successfully("new", "study", *SOURCES["table"].split(), "--rounds", 2).count("does not tune") == 1
    settings = read_federation(Path("study/federation.toml"))
    for notices in (list_study_notices(settings), add_study_notices(settings, [])):
        assert "biased-method" in [notice.code for notice in notices]
