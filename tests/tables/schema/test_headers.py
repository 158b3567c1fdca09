"""Whether `new` takes a file's first line for a header, whose names it publishes."""

import random

import pytest

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.schema.proposal import propose

COLUMNS = {
    "dead": lambda draw: draw.choice(["alive", "dead"]),
    "airbag": lambda draw: draw.choice(["airbag", "absent"]),
    "smoker": lambda draw: draw.choice(["smoker", "never"]),
    "sex": lambda draw: draw.choice("fm"),
    "age": lambda draw: str(draw.randrange(18, 90)),
    "surname": lambda draw: "".join(draw.choices("abcdefgh", k=8)),
}


def write(path, first_line, names):
    """Write `first_line`, followed by random rows of the COLUMNS in `names`. Return a list with the one file."""
    draw = random.Random(0)
    rows = []
    for _ in range(400):
        cells = [COLUMNS[name](draw) for name in names]
        rows.append(",".join(cells))
    path.write_text("\n".join([first_line, *rows]) + "\n")
    return [path]


@pytest.mark.parametrize(
    "header", ["airbag,sex,age,dead", "age,airbag,smoker,dead", "sex,dead", "surname,age,airbag,dead"]
)
def test_columns_may_be_named_after_one_of_their_levels(tmp_path, header):
    files = write(tmp_path / "site.csv", header, header.split(","))
    table = propose(files, target="dead", model="additive", person="").table
    assert table.columns["dead"].levels == ("alive", "dead")


@pytest.mark.parametrize(
    ("first_line", "names"),
    [
        ("airbag,f,44,dead", "airbag,sex,age,dead"),
        ("airbag,x,44,dead", "airbag,sex,age,dead"),  # "x" is not a level of its column
        ("airbag,f,NA,dead", "airbag,sex,age,dead"),  # no number shows that this line is data
        ("miller,f,dead", "surname,sex,dead"),  # like a heading, "miller" occurs only once
    ],
)
def test_a_first_row_of_data_is_refused(tmp_path, first_line, names):
    with pytest.raises(TaskError, match="row of data"):
        propose(write(tmp_path / "site.csv", first_line, names.split(",")), target="dead", model="additive", person="")
