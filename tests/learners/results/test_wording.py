"""The wording of results: column labels, units, the noun for a row ("patient") and the input of main interest.

Each must appear in every output as plain text. The printed numbers are compared with statsmodels and pandas.
"""

import io
import re
from pathlib import Path
from xml.etree import ElementTree

import docx
import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

import fedbucket
from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.render.text import COLUMNS, describe_table
from fedbucket.reports.render.word import write_document
from fedbucket.reports.runs.lookup import read_recorded_run
from tests.support.data.tables import PATIENTS, PRIVACY, schema, table_settings
from tests.support.studies.member_folders import run

HOSTILE = '<script>&"{{7*7}}]]>'  # markup for HTML, a template engine and XML
GLM = ("--model", "glm", "--target", "ill", "--no-privacy")


def plain(text):
    return str(text).replace("\N{NO-BREAK SPACE}", " ")


def write_sites(rows):
    """Write the first half of the 900 rows to a.csv, and the second half to b.csv."""
    rows[:450].to_csv("a.csv", index=False)
    rows[450:].to_csv("b.csv", index=False)


@pytest.fixture
def rows(tmp_path, monkeypatch):
    """Write two sites' files, and return their pooled rows."""
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    table = pd.DataFrame({"age": random.normal(60, 12, 900).round(), "dose": random.lognormal(0, 1, 900).round(3)})
    table["ward"] = random.choice(["east", "north", "south"], 900)
    ward_effect = np.where(table.ward == "south", 0.6, 0.0)
    log_odds = 0.04 * (table.age - 60) + 0.5 * np.log(table.dose) + ward_effect
    risk = 1 / (1 + np.exp(-log_odds))
    table["ill"] = np.where(random.random(900) < risk, "yes", "no")
    write_sites(table)
    return table


def fit(*options):
    assert run("new", "study", *options, "--from", "a.csv", "b.csv").exit_code == 0
    fedbucket.run("study", out="run", simulate=True, quiet=True)
    return read_recorded_run("run").result


def format_ratio(reference, term, step=1.0):
    """Format the odds ratio of a statsmodels fit, with its interval, for an increase of `term` by `step`."""
    coefficient_and_limits = np.array([reference.params[term], *reference.conf_int().loc[term]])
    value, low, high = np.exp(step * coefficient_and_limits)
    return f"{value:.2f} ({low:.2f} to {high:.2f})"


@pytest.mark.lengthy
def test_scaled_ratios_match_statsmodels_main_input_first(rows):
    inputs = (
        "--input",
        "ward",
        "--input",
        "log(dose)",
        "--input",
        "age",
        "--reference",
        "ward=north",
        "--no-site-effects",
    )
    result = fit(*GLM, *inputs, "--main-input", "age", "--label", "age=Age", "--unit", "age=years", "--noun", "patient")
    formula = "is_ill ~ age + np.log(dose) + C(ward, Treatment('north'))"
    reference = smf.logit(formula, rows.assign(is_ill=(rows.ill == "yes").astype(int))).fit(disp=0)
    ward = "C(ward, Treatment('north'))[T.{}]"
    assert [(row.label, row.cells[:1]) for row in result.exhibits[0].rows] == [
        ("Age, per 10 years", (format_ratio(reference, "age", step=10),)),
        ("dose, per doubling", (format_ratio(reference, "np.log(dose)", step=np.log(2)),)),
        ("ward", ()),  # a heading, without cells
        ("north", ("1 (reference)",)),
        ("east", (format_ratio(reference, ward.format("east")),)),
        ("south", (format_ratio(reference, ward.format("south")),)),
    ]
    assert result.answer.before.startswith("Per 10 years of age, the odds of ill = yes")
    age_ratio, _interval = format_ratio(reference, "age", step=10).split(maxsplit=1)
    assert result.answer.key == f"{age_ratio} times as high"
    assert result.context[0] == f"900 patients; {sum(rows.ill == 'yes')} had ill = yes."


@pytest.mark.lengthy
def test_a_main_input_with_an_interaction_gets_no_single_ratio(rows):
    result = fit(*GLM, "--main-input", "age", "--interaction", "age:ward")
    assert "no single odds ratio" in str(result.answer)
    assert not re.search(r"\d", str(result.answer))


@pytest.mark.lengthy
def test_methods_state_criteria_exclusions_and_clipping(rows):
    rows.loc[:9, "dose"] = np.nan
    write_sites(rows)
    result = fit("--model", "glm", "--target", "age", "--bounds", "30", "90", "--include", "ward in east, south")
    methods = plain(" ".join(result.methods))
    for fact in (
        "ward is 'east' or 'south'",
        "with a missing",
        "clipped to 30 to 90 (age)",
        "ε = 4 and δ = 1e-5",
        "one row",
    ):
        assert fact in methods


@pytest.mark.lengthy
def test_hostile_labels_stay_text_everywhere(rows):
    fit(*GLM, "--main-input", "age", "--label", f"age={HOSTILE}", "--unit", "age=a\nb\x1b\ufffe", "--noun", "<i>")
    assert "<script>" not in Path("run/report.html").read_text()
    assert "\x1b" not in run("report", "run").output
    run("export", "run", "--to", "docx")
    assert docx.Document("run/docx/study.docx").tables[0].cell(1, 0).text.startswith(HOSTILE)
    run("export", "run", "--to", "svg")
    elements = list(ElementTree.parse("run/svg/odds-ratios.svg").iter())
    labels = [element.text for element in elements if element.text]
    assert any(HOSTILE in label for label in labels)
    assert not any("script" in element.tag for element in elements)


@pytest.mark.slow
@pytest.mark.lengthy
def test_an_exact_table_equals_pandas_and_marks_small_counts(rows):
    rows.loc[:2, "age"] = np.nan
    write_sites(rows)
    run("new", "study", "--target", "ill", "--no-privacy", "--from", "a.csv", "b.csv")
    printed = run("statistics", "study/federation.toml").stdout
    lines = [" ".join(line.split()) for line in printed.splitlines()]
    assert f"Mean (SD) {rows.age.mean():.1f} ({rows.age.std():.1f})" in lines
    assert "Median (IQR) {:.0f} ({:.0f} to {:.0f})".format(*rows.age.quantile([0.5, 0.25, 0.75])) in lines
    is_south = rows.ward == "south"
    percent_south = 100 * is_south.mean()
    assert f"south {is_south.sum()} ({percent_south:.0f})" in lines
    assert "Missing, n (%) 3† (<1)" in lines  # rows 0 to 2; the dagger marks a count that is unsafe to publish
    warning_lines = [line for line in lines if line.startswith("warning:")]
    assert any("unsafe to publish" in line for line in warning_lines)
    assert run("export", "study", "--to", "docx").exit_code == 0, "the study's name finds its only table"


@pytest.mark.lengthy
def test_relabelling_a_table_does_not_count_again(rows):
    run("new", "study", "--target", "ill", "--from", "a.csv", "b.csv")
    before = run("statistics", "study/federation.toml").stdout
    settings = Path("study/federation.toml")
    settings.write_text(settings.read_text().replace("ward = { ", 'ward = { label = "Hospital ward", '))
    after = run("statistics", "study/federation.toml").stdout
    headline_words = 8  # these include the count, which would change with new noise
    assert after.split()[:headline_words] == before.split()[:headline_words]
    assert "Hospital ward" in after
    assert len(list(Path("runs/study").glob("study-counts-*"))) == 1


@pytest.mark.parametrize(
    ("noun", "person", "unit", "expected"),
    [
        (None, None, "example", "rows"),
        ("patient", None, "example", "patients"),
        ("goose/geese", None, "example", "geese"),
        ("biopsy", None, "example", "biopsies"),
        ("patient", "id", "person", "patients"),
        ("admission", "id", "person", "persons"),
        ("patient", "id", "example", "rows"),
    ],
)
def test_noun_matches_the_counted_unit(noun, person, unit, expected):
    """With a person column, the noun is replaced if it would misname what is counted: rows or persons."""
    table = schema(PATIENTS, noun=noun, person=person)
    assert Names(table_settings(table=table, privacy=PRIVACY | {"unit": unit})).nouns == expected


@pytest.mark.parametrize(
    ("label", "phrase"),
    [
        ("Age at ICU admission", "age at ICU admission"),
        ("BMI", "BMI"),
        ("Glasgow Coma Scale", "Glasgow Coma Scale"),
        ("Crohn's disease", "Crohn's disease"),
    ],
)
def test_a_proper_name_keeps_its_capital_within_a_sentence(label, phrase):
    table = schema(PATIENTS | {"age": {"kind": "numeric", "label": label}})
    assert Names(table_settings(table=table)).phrase("age") == phrase


def test_a_wide_table_continues_in_blocks_that_fit_the_terminal():
    cells = tuple(f"{n}80.0 (272.0 to 288.0)" for n in range(7))
    table = Table("wide", "Wide", ("Characteristic", *"abcdefg"), (Row("age", ()), Row("Median", cells)))
    lines = describe_table(table)
    assert max(map(len, lines)) <= COLUMNS
    medians = [line.split("  ") for line in lines if line.startswith("  Median")]
    fields = [field.strip() for line in medians for field in line]
    printed_cells = [field for field in fields if "(" in field]  # without the row's label and the padding
    assert printed_cells == list(cells)


def test_word_table_repeats_its_header_and_fits_short_columns():
    table = Table("wide", "Wide", ("Months", *["Event-free survival of a long group"] * 4), (Row("20", ("1",) * 4),))
    document = docx.Document(io.BytesIO(write_document(StudyResult("", exhibits=(table,)), "study")))
    assert document.tables[0].columns[0].width.cm > 1.7
    assert len(document.element.xpath("//w:tr[1]/w:trPr/w:tblHeader")) == 1


def test_mechanism_none_drops_the_privacy_parameters(rows):
    run("new", "study", "--target", "ill", "--from", "a.csv", "b.csv")
    assert read_federation(Path("study/federation.toml"), {"privacy.mechanism": "none"}).guarantee is None


@pytest.mark.lengthy
def test_small_quartiles_of_a_skewed_column_keep_their_digits(rows):
    rows["dose"] = np.resize([0.01, 0.01, 0.01, 0.02, 0.02, 0.02, 0.04, 0.04, 0.04, 12.0], 900)
    rows["dose"] += np.linspace(0, 1e-4, 900)
    write_sites(rows)
    run("new", "study", "--target", "ill", "--no-privacy", "--from", "a.csv", "b.csv")
    # The median and the quartiles.
    assert "0.020 (0.010 to 0.040)" in plain(run("statistics", "study/federation.toml").stdout)


@pytest.mark.lengthy
def test_a_rare_flag_is_reported_per_whole_unit(rows):
    """A 0/1 column that is declared numeric is reported per unit, however small its standard deviation."""
    rows["flag"] = (rows.index % 300 == 0).astype(int)
    rows["age"] += 30 * rows.flag
    write_sites(rows)
    options = ("--model", "glm", "--target", "age", "--no-privacy", "--input", "flag", "--no-site-effects")
    run("new", "study", *options, "--from", "a.csv", "b.csv")
    file = Path("study/federation.toml")
    numeric = 'flag = { kind = "numeric", centre = 0, scale = 1 }'
    file.write_text(re.sub(r"(?m)^flag = .*", numeric, file.read_text()))
    fedbucket.run("study", out="run", simulate=True, quiet=True)
    result = read_recorded_run("run").result
    reference = smf.ols("age ~ flag", rows).fit()
    (row,) = result.exhibits[0].rows
    assert row.label == "flag, per unit"
    assert float(row.cells[0].split()[0]) == pytest.approx(reference.params["flag"], abs=0.5)


@pytest.mark.lengthy
def test_stage_zero_is_the_reference_beside_roman_stages(rows):
    rows["stage"] = rows.ward.map({"east": "stage 0", "north": "stage I", "south": "stage II"})
    write_sites(rows)
    result = fit(*GLM, "--input", "stage", "--no-site-effects")
    assert [row.label for row in result.exhibits[0].rows if "1 (reference)" in row.cells] == ["stage 0"]


@pytest.mark.lengthy
def test_headline_range_counts_withheld_levels(rows):
    rows[450:].assign(ward="west").to_csv("b.csv", index=False)  # this level cannot be separated from its site
    result = fit(*GLM, "--input", "ward", "--main-input", "ward", "--reference", "ward=east", "--site-effects")
    assert "one more level withheld" in plain(result.answer)


@pytest.mark.lengthy
def test_headline_of_one_level_counts_withheld_levels(rows):
    rows[:450].replace({"ward": {"south": "north"}}).to_csv("a.csv", index=False)
    rows[450:].assign(ward="west").to_csv("b.csv", index=False)  # this level cannot be separated from its site
    result = fit(*GLM, "--input", "ward", "--main-input", "ward", "--reference", "ward=east", "--site-effects")
    assert "north rather than east" in plain(result.answer)
    assert "one more level withheld" in plain(result.answer)
