"""Generate a small synthetic database with five tables of the OMOP Common Data Model, and their main columns."""

import math
from collections import defaultdict
from datetime import date, timedelta
from typing import Any

import numpy as np
from sqlalchemy import BigInteger, Column, Date, Integer, MetaData, NullPool, Numeric, Table, create_engine

# OMOP concept ids.
FEMALE = 8532
MALE = 8507
INPATIENT = 9201
OUTPATIENT = 9202
TYPE_2_DIABETES = 201826
HEART_FAILURE = 316139
HYPERTENSION = 320128
METFORMIN = 1503297
LISINOPRIL = 1308216
HBA1C = 3004410
CREATININE = 3016723

METFORMIN_ODDS_RATIO = 0.6  # the true effect of metformin on admission, which the study should recover

_SCHEMA = MetaData()
_PERSON = Table(
    "person",
    _SCHEMA,
    Column("person_id", BigInteger, primary_key=True),
    Column("gender_concept_id", Integer),
    Column("year_of_birth", Integer),
)


def _event_table(name: str, concept_column: str, date_column: str, *extra_columns: Column[Any]) -> Table:
    key = Column(f"{name}_id", BigInteger, primary_key=True)
    person = Column("person_id", BigInteger, index=True)
    return Table(name, _SCHEMA, key, person, Column(concept_column, Integer), Column(date_column, Date), *extra_columns)


_VISIT = _event_table("visit_occurrence", "visit_concept_id", "visit_start_date")
_CONDITION = _event_table("condition_occurrence", "condition_concept_id", "condition_start_date")
_DRUG = _event_table("drug_exposure", "drug_concept_id", "drug_exposure_start_date")
_MEASUREMENT = _event_table(
    "measurement", "measurement_concept_id", "measurement_date", Column("value_as_number", Numeric(asdecimal=False))
)


class _Hospital:
    """The rows of each table, drawn one person at a time."""

    def __init__(self, seed: int) -> None:
        self.rows: defaultdict[Table, list[tuple[Any, ...]]] = defaultdict(list)
        self._random = np.random.default_rng(seed)

    def add_person(self, person: int) -> None:
        """Add a person with records that the query in cohort.sql must use, and with others that it must ignore.

        The query selects adults with type 2 diabetes on 1 January 2023. Its outcome is an admission during 2023.
        """
        age = int(self._random.integers(10, 90))
        self.rows[_PERSON].append((person, FEMALE if self._happens(0.5) else MALE, 2023 - age))
        if self._happens(0.7):
            self._add_events(_CONDITION, person, TYPE_2_DIABETES, int(self._random.integers(2018, 2024)))
        if self._happens(0.4):
            self._add_events(_CONDITION, person, HYPERTENSION, 2021)
            self._add_events(_DRUG, person, LISINOPRIL, 2022)
        has_heart_failure = self._happens(age / 300)  # the risk rises with age, to 30 % at 90
        if has_heart_failure:
            self._add_events(_CONDITION, person, HEART_FAILURE, 2022)
        # The query must use only the HbA1c of 2022. For the 7 % without one, it must not fall back on that of 2021.
        hba1c = round(self._random.normal(7.5, 1.1), 1)
        self._add_events(_MEASUREMENT, person, HBA1C, 2021, round(self._random.normal(hba1c, 0.5), 1))
        if self._happens(0.93):
            self._add_events(_MEASUREMENT, person, HBA1C, 2022, hba1c)
        self._add_events(_MEASUREMENT, person, CREATININE, 2022, round(self._random.lognormal(0, 0.2), 2))
        # Heart failure is a confounder: it makes metformin less likely, and admission more likely.
        takes_metformin = self._happens(0.35 if has_heart_failure else 0.6)
        if takes_metformin:
            self._add_events(_DRUG, person, METFORMIN, 2022)

        logit = -1.0  # of admission, at age 55 with an HbA1c of 7.5
        logit += 0.02 * (age - 55)
        logit += 0.3 * (hba1c - 7.5)
        if has_heart_failure:
            logit += 0.9
        if takes_metformin:
            logit += math.log(METFORMIN_ODDS_RATIO)
        is_admitted = self._random.logistic() < logit  # true with probability sigmoid(logit)
        self._add_events(_VISIT, person, INPATIENT if is_admitted else OUTPATIENT, 2023)
        self._add_events(_VISIT, person, INPATIENT if self._happens(0.2) else OUTPATIENT, 2022)  # too early to count

    def _happens(self, probability: float) -> bool:
        return self._random.random() < probability

    def _add_events(self, table: Table, person: int, concept: int, year: int, *values: float) -> None:
        """Add one to three events in a year, so that a plain join would multiply the person's rows."""
        event_count = self._random.integers(1, 4)
        for days in self._random.integers(365, size=event_count).tolist():
            day = date(year, 1, 1) + timedelta(days)
            event_id = len(self.rows[table]) + 1
            self.rows[table].append((event_id, person, concept, day, *values))


def generate_database(url: str, persons: int, seed: int) -> None:
    """Create and fill the tables in the empty database with this SQLAlchemy URL."""
    hospital = _Hospital(seed)
    for number in range(persons):
        hospital.add_person(seed * 1_000_000 + number)  # each site has its own seed, and so its own range of ids
    with create_engine(url, poolclass=NullPool).begin() as connection:
        _SCHEMA.create_all(connection, checkfirst=False)
        for table, rows in hospital.rows.items():
            column_names = table.columns.keys()
            records = [dict(zip(column_names, row, strict=True)) for row in rows]
            connection.execute(table.insert(), records)
