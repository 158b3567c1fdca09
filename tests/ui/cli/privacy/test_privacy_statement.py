"""The commands disclose which facts become public, charge the right ledgers, and state the limits of ε."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from scipy.stats import norm

from fedbucket.client import consent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger.without_dp import record_without_dp
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import read_client, read_federation
from fedbucket.protocol.stores import open_store
from fedbucket.table_models.statistics.estimates import apply_private_ranges, plan_statistics_study, read_histograms
from fedbucket.tables.rows.encoding import read_rows
from fedbucket.ui.cli import main
from tests.support.data.tables import TableFederation, table_settings
from tests.support.learners.histograms import with_counts
from tests.support.settings import client_settings
from tests.support.ui.loan_tables import run_cli, write  # noqa: F401

SETTINGS = Path("loans/federation.toml")


@pytest.fixture
def run_fedbucket(run_cli):  # noqa: F811
    """The function `run_cli`, in a folder with the short study "loans" of the clients a, b and c.

    The study has the default settings: secure aggregation, δ = 1e-5, ε = 4 for a run, and ε = 1 for `statistics`.
    """
    run_cli("new", "loans", "--from", *(write(name, 400, seed) for seed, name in enumerate("abc")))
    edit(SETTINGS, r"rounds = 15", "rounds = 1")
    Path("loans/local.toml").write_text("baselines = false")
    return run_cli


def edit(path, pattern, text):
    Path(path).write_text(re.sub(pattern, text, Path(path).read_text(), count=1))


def add_state_folders():
    for name in "abc":
        state = Path(f"state-{name}").resolve().as_uri()
        client = Path(f"loans/clients/{name}.toml")
        client.write_text(f'state = "{state}"\n' + client.read_text())


def open_ledgers(run_fedbucket):
    add_state_folders()
    for name in "abc":
        run_fedbucket("privacy", "open", f"loans/clients/{name}.toml")


def spent(run_fedbucket):
    return json.loads(run_fedbucket("privacy", "ledger", "loans/clients/a.toml", "--json"))["epsilon_spent"]


@pytest.mark.lengthy
@pytest.mark.parametrize(("answer", "flags", "published"), [("n", [], False), ("y", [], True), ("", ["--yes"], True)])
def test_start_lists_what_becomes_public_and_asks_on_a_terminal(run_fedbucket, monkeypatch, answer, flags, published):
    monkeypatch.setattr("fedbucket.ui.cli.study.start.is_interactive", lambda: True)
    words = ["start", str(SETTINGS), "--parent", Path("bucket").resolve().as_uri(), "--task", "table", *flags]
    result = CliRunner().invoke(main, words, input=answer)
    # The levels of a category, and the name of an ignored identifier. Other unused columns are not published.
    for fact in ("'car', 'house', 'school'", "'patient_id'"):
        assert fact in result.output
    assert "'comment'" not in result.output
    assert "persons: a 1" in result.output  # only the first digit of site a's count, which is 100 to 199
    has_succeeded = result.exit_code == 0
    assert has_succeeded == published
    assert Path("bucket/loans/public/federation.json").exists() == published


@pytest.mark.lengthy
def test_the_report_names_an_exact_study_beside_the_ledgers_total(run_fedbucket):
    open_ledgers(run_fedbucket)
    client = read_client(Path("loans/clients/a.toml"))
    exact = read_federation(SETTINGS).model_copy(update={"name": "earlier"})
    record_without_dp(open_store(client.state), client.dataset, exact)
    run_fedbucket("run", SETTINGS, "--out", "charged", "--charge-ledgers", "--no-baselines")
    assert "At a, no ε covers earlier" in Path("charged/report.html").read_text()


@pytest.mark.lengthy
def test_statistics_always_charge_the_ledger_but_a_run_only_on_request(run_fedbucket):
    open_ledgers(run_fedbucket)
    assert "not charged" not in run_fedbucket("statistics", SETTINGS)
    assert spent(run_fedbucket) == pytest.approx(1, abs=1e-6)
    run_fedbucket("statistics", SETTINGS, "--out", "again")
    assert "real budgets were not charged" in " ".join(run_fedbucket("run", SETTINGS, "--out", "trial").split())
    # Nothing more is spent. The repeated statistics reused their noised updates, and the run charged scratch ledgers.
    assert spent(run_fedbucket) == pytest.approx(1, abs=1e-6)
    assert "scratch" not in run_fedbucket("run", SETTINGS, "--charge-ledgers")
    assert spent(run_fedbucket) == pytest.approx(4.19, abs=0.01)  # the composition of ε = 1 and ε = 4


@pytest.mark.lengthy
def test_missing_ledger_is_not_opened_silently(run_fedbucket):
    assert "`state`" in run_fedbucket("run", SETTINGS, "--charge-ledgers", status=1)
    add_state_folders()
    assert "privacy open" in run_fedbucket("statistics", SETTINGS, status=1)
    stored = [path.name for path in Path("state-a").rglob("*") if path.is_file() and not path.name.startswith(".")]
    assert stored == ["reading.json"]  # it only says how cells are read: there is no ledger and no release


@pytest.mark.lengthy
def test_seeds_give_the_composed_epsilon(run_fedbucket):
    composed = json.loads(run_fedbucket("run", SETTINGS, "--seeds", 2, "--simulate", "--json"))["composed"]
    # In Gaussian differential privacy, two runs with the same μ compose to √2 · μ.
    mu_per_run = gaussian_mu(4, 1e-5)
    composed_mu = 2**0.5 * mu_per_run
    assert composed["epsilon"] == pytest.approx(gaussian_epsilon(composed_mu, 1e-5))


@pytest.mark.lengthy
def test_every_output_of_a_masked_study_has_both_epsilons(run_fedbucket):
    """Beside the study's ε, each output gives the larger ε that holds if secure aggregation fails."""
    outputs = {"run": run_fedbucket("run", SETTINGS, "--out", "one"), "status": run_fedbucket("status", "one")}
    run_fedbucket("run", SETTINGS, "--out", "two", "--simulate")
    outputs |= {"watch": run_fedbucket("watch", "one", "--once"), "compare": run_fedbucket("compare", "one", "two")}
    outputs["predict"] = (
        CliRunner().invoke(main, ["predict", "one/model.safetensors", "a.csv", "--out", "p.csv"]).output
    )
    for kind, file in (("csv", "privacy.csv"), ("json", "run.json")):
        run_fedbucket("export", "one", "--to", kind, "--out", kind)
        outputs[kind] = Path(kind, file).read_text()
    outputs["page"] = Path("one/report.html").read_text()
    fallback_epsilon = epsilon_if_masks_fail(read_federation(SETTINGS))
    # The tolerance allows for rounding to two decimals, and for rounding up to one decimal.
    for name, text in outputs.items():
        numbers = map(float, re.findall(r"\d+\.\d+", text))
        assert any(-0.006 < number - fallback_epsilon < 0.1 for number in numbers), name
    # These outputs also disclose that the schema is public.
    for name in ("run", "status", "predict", "json", "page"):
        assert re.search("[Tt]he schema", outputs[name]), name
    assert "if secure aggregation fails" in run_fedbucket("statistics", SETTINGS)


@pytest.mark.lengthy
def test_every_output_discloses_learned_ranges(run_cli):  # noqa: F811
    run_cli("new", "loans", "--model", "logistic", "--from", write("a", 300))
    output = run_cli("run", SETTINGS, "--rounds", 1, "--no-baselines", "--out", "run")
    for text in (output, Path("run/summary.json").read_text(), Path("run/report.html").read_text()):
        assert "table.learned" in text


@pytest.mark.lengthy
@pytest.mark.parametrize("epsilon", [0.5, 1.0, 4.0])
def test_rare_level_passes_with_probability_below_delta(run_fedbucket, epsilon):
    study = plan_statistics_study(read_federation(SETTINGS), epsilon)
    rare_count = 20  # `MIN_PERSONS`: the name of a level with fewer persons must stay hidden
    noise_needed_to_pass = study.threshold - rare_count
    chance_per_column = norm.sf(noise_needed_to_pass / study.error)  # `error` is the noise's standard deviation
    assert len(study.table.columns) * chance_per_column <= 1.0001e-5  # δ, with a margin for rounding


def test_statistics_inherit_neither_debiasing_nor_client_sampling(run_fedbucket):
    changes = {"privacy.debias": "none", "round.sample": 2}
    study = plan_statistics_study(read_federation(SETTINGS, changes), epsilon=1.0).settings
    assert study.privacy.debias == "exact"
    assert study.round.sample is None


def test_a_person_ledger_beside_an_example_ledger_needs_confirmation(run_fedbucket):
    add_state_folders()
    earlier = Path("loans/clients/a.toml").read_text().replace('"person"', '"example"')
    Path("earlier.toml").write_text(f'dataset = "rows"\n{earlier}')
    run_fedbucket("privacy", "open", "earlier.toml")
    refusal = run_fedbucket("privacy", "open", "loans/clients/a.toml", status=1)
    assert all(part in refusal for part in ("rows: spent ε = 0 (unit: one example", "--yes"))
    assert not Path("state-a/ledger/data").exists()
    run_fedbucket("privacy", "open", "loans/clients/a.toml", "--yes")
    assert spent(run_fedbucket) == 0


def masked_client(settings, *others, **agreed):
    """Return the settings of client "a", which uses one masking key for this study and the studies named `others`."""
    client = client_settings("a", settings)
    agreement = client.agreement[0].model_copy(update={"key": "a.key", **agreed})
    more = (agreement.model_copy(update={"federation": name}) for name in others)
    return client.model_copy(update={"agreement": (agreement, *more)})


def test_client_can_limit_the_fallback_epsilon():
    settings = table_settings("abcde", quorum=5, masked=True)
    fallback_epsilon = epsilon_if_masks_fail(settings)
    with pytest.raises(ConsentRefused, match="max_epsilon_if_masks_fail"):
        consent.check(masked_client(settings, max_epsilon_if_masks_fail=fallback_epsilon - 0.01), "study", settings)
    limited = masked_client(settings, max_epsilon_if_masks_fail=fallback_epsilon + 0.01)
    assert consent.check(limited, "study", settings) is limited.agreement[0]
    assert consent.list_warnings(limited, settings) == []
    unlimited, reused = consent.list_warnings(masked_client(settings, "second-study"), settings)
    assert "max_epsilon_if_masks_fail" in unlimited
    assert "second-study" in reused


def test_a_client_gives_no_shares_for_a_round_beyond_the_last(tmp_path):
    federation = TableFederation(tmp_path, table_settings(quorum=3, masked=True), rows=5).start()
    beyond = federation.settings.total_rounds
    federation.parent_bucket.create(str(keys.Model("study", beyond)), federation.models[0])
    federation.parent_bucket.create(str(keys.UnmaskRequest("study", "a", beyond)), b"{}")
    with pytest.raises(ConsentRefused, match=f"{beyond} rounds"):
        client_rounds.unmask(federation.client("a"), "study", beyond)


def test_only_levels_above_the_threshold_are_kept(run_cli):  # noqa: F811
    run_cli("new", "loans", "--model", "logistic", "--from", write("a", 400))
    study = plan_statistics_study(read_federation(SETTINGS), epsilon=1.0)
    name = next(name for name in study.table.learned if study.table.columns[name].kind == "category")
    first, second, *_ = study.table.columns[name].levels
    counts = with_counts(study, **{name: [study.threshold + 1, study.threshold - 1]})
    assert apply_private_ranges(study, counts).columns[name].levels == (first,)
    assert second not in read_histograms(study, counts)[name].counts


def test_rows_of_a_schema_without_ranges_are_bounded_and_distinct(run_fedbucket):
    table = read_federation(SETTINGS).table
    ranges = [column.range for column in table.features.values() if hasattr(column, "range")]
    assert None in ranges
    inputs = read_rows("a.csv", table).inputs
    assert np.linalg.norm(inputs, axis=1).max() <= 1 + 1e-6
    assert len(np.unique(inputs, axis=0)) > 0.9 * len(inputs)
