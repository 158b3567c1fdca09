"""`new` and `start` end with a short summary, but always print warnings and the facts that a person must confirm."""

import re
import shlex
from pathlib import Path

import numpy as np
import pytest

from fedbucket.protocol.settings import read_federation
from fedbucket.ui.cli import load_command
from tests.support.studies.member_folders import MemberFolders, run, text

SITES = [f"the-university-hospital-of-a-city-with-a-rather-long-name-{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_sites(sites, columns=3):
    """Write a CSV file per site, with `columns` constant and `columns` random inputs. Return the file names."""
    random = np.random.default_rng(0)
    header = [*(f"constant_{number}" for number in range(columns)), *(f"lab_{number}" for number in range(columns))]
    for site in sites:
        lines = []
        for _ in range(60):
            labs = [f"{cell:.2f}" for cell in random.normal(size=columns)]
            died = random.choice(["no", "yes"])
            lines.append(",".join(["1"] * columns + [*labs, died]))
        Path(f"{site}.csv").write_text("\n".join([",".join([*header, "died"]), *lines]))
    return [f"{site}.csv" for site in sites]


def start(*options, **more):
    result = run("start", "study/federation.toml", "--parent", Path("bucket").resolve().as_uri(), *options, **more)
    assert result.exit_code == 0, result.output
    return result.stdout


def ending_of(output):
    """Return the lines of the output's last paragraph."""
    _, _, last_paragraph = output.rpartition("\n\n")
    return last_paragraph.splitlines()


def without_notices(output):
    """Remove each note and warning, with its indented continuation lines."""
    return re.sub(r"(?m)^(note|warning): .*\n(  .*\n)*", "", output)


def next_command(output):
    """Return the arguments of the command that the output suggests after "next:"."""
    _, _, suggestion = output.rpartition("next: ")
    on_one_line = suggestion.replace("\\\n", "")
    _program, *arguments = shlex.split(on_one_line)
    return arguments


@pytest.mark.lengthy
def test_many_sites_and_columns_lengthen_neither_output():
    created = run("new", "study", "--from", *write_sites(SITES, columns=40)).stdout
    without_files, lists = re.subn(r"Read:\n(  .*\n)+", "", without_notices(created))  # one entry for each file
    assert lists == 1
    assert len(without_files.splitlines()) <= 14
    assert max(map(len, created.splitlines())) <= 100
    for key in Path("study/clients").glob("*.key"):  # `start` warns if the coordinator still has the sites' keys
        key.unlink()
    started = start("--task", "table")
    assert len(ending_of(without_notices(started))) <= 13
    lines_without_urls = [line for line in started.splitlines() if "file://" not in line]
    assert max(map(len, lines_without_urls)) <= 100
    assert all(f"'lab_{number}'" in started for number in range(40))


@pytest.mark.lengthy
def test_many_members_do_not_lengthen_a_proposal(tmp_path):
    # `MemberFolders.start` needs a member named "birch".
    grove = MemberFolders(tmp_path, [*SITES, "birch"])
    grove.start()
    for site in SITES[:3]:  # so that the summary reports when these members were last seen
        run("client", "run", grove.file(site), "--once")
    output = run("start", "--parent", grove.bucket.url, "--from", "first", "--name", "second").stdout
    assert "Last seen" in output
    assert len(ending_of(output)) <= 15
    lines_without_urls = [line for line in ending_of(output) if "file://" not in line]
    assert max(map(len, lines_without_urls)) <= 100


def test_start_prints_privacy_digest_and_next_command():
    run("new", "study", "--from", *write_sites("ab"))
    output = start("--task", "table")
    assert output.count("ε = ") == 1
    assert "ε = 4 per row, δ = 1e-5" in output
    assert "Not covered by ε: the schema" in output
    assert f'settings_sha256 = "{read_federation(Path("study/federation.toml")).sha256}"' in output.splitlines()
    assert run(*next_command(output)).exit_code == 0


def test_verbose_adds_the_rounds_and_the_objects():
    run("new", "study", "--from", *write_sites("ab"))
    brief = start("--task", "table")
    verbose = start("--task", "table", "--verbose")
    for detail in ("15 to fit", "the round is void", "public/federation.json"):
        assert detail in verbose
        assert detail not in brief
    assert ending_of(verbose) == ending_of(brief)


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        (("--model", "glm"), "warning: Intervals are likely to be withheld"),
        (("--no-privacy",), "no differential privacy"),
        (("--no-privacy", "--model", "glm", "--no-site-effects"), "warning: "),
        (("--no-privacy", "--model", "trees"), "warning: Boosted trees have no differential privacy"),
    ],
)
def test_a_warning_prints_once_in_both_commands(options, warning):
    assert run("new", "study", *options, "--from", *write_sites("ab")).stdout.count(warning) == 1
    assert start("--task", "table").count(warning) == 1


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("mechanism", "warning"),
    [("dp-sgd", "warning: The noise will probably swamp"), ("ornstein-uhlenbeck", "warning: Nothing will be learned")],
)
def test_noise_that_swamps_a_task_is_a_warning(mechanism, warning):
    sites = ["--client=hospital-a=200", "--client=hospital-b=150", "--client=hospital-c=100"]
    run("new", "study", "--epsilon", 0.01, "--mechanism", mechanism, *sites)
    assert warning in start("--task", "study/task.py")


@pytest.mark.lengthy
@pytest.mark.parametrize(("epsilon", "is_warned"), [(0.01, True), (0.03, True), (0.05, False), (4, False)])
def test_noise_is_a_warning_before_it_exceeds_the_largest_gradient(epsilon, is_warned):
    run("new", "study", "--epsilon", epsilon)
    output = " ".join(start("--task", "study/task.py").split())
    assert ("warning: The noise will probably swamp the signal" in output) == is_warned


@pytest.mark.lengthy
def test_the_suggested_epsilon_is_one_that_gets_no_warning():
    run("new", "study", "--epsilon", 0.002)
    output = " ".join(start("--task", "study/task.py").split())
    assert "possible from about ε = 0.05 " in output


def test_privacy_and_warnings_precede_the_prompt(monkeypatch):
    monkeypatch.setattr("fedbucket.ui.cli.study.start.is_interactive", lambda: True)
    run("new", "study", "--model", "glm", "--from", *write_sites("ab"))
    before, _, after = start("--task", "table", input="y").partition("Publish this?")
    assert "ε = 4 per row" in before
    assert "warning: Intervals" in before
    assert "ε = 4" not in after


def test_a_derived_study_prints_its_changes_and_the_fingerprint(tmp_path):
    grove = MemberFolders(tmp_path)
    grove.start()
    options = ("--from", "first", "--name", "second", "--set", "privacy.epsilon=2")
    output = run("start", "--parent", grove.bucket.url, *options).stdout
    assert "ε falls from 4 to 2" in output
    assert ending_of(output)[0].startswith("Proposed grove.second")
    assert f"Member list fingerprint: {grove.fingerprint}" in ending_of(output)
    assert "grove.second" in text(run(*next_command(output)))


@pytest.mark.parametrize(
    "word", ["odds ratio", "hazard ratio", "survival", "Kaplan-Meier", "logistic regression", "AUC"]
)
def test_help_of_new_has_common_search_terms(word):
    assert word in text(run("new", "--help"))


@pytest.mark.parametrize("name", ["new", "start"])
def test_every_example_in_the_help_has_options_that_exist(name):
    command = load_command(name)
    flags = {flag for option in command.params for flag in option.opts}
    used = set()
    for example in command.examples.values():
        used |= {word for word in shlex.split(example) if word.startswith("--")}
    assert used
    assert used <= flags
