"""A table of orders, as lists of cells that a test can rearrange before it saves them."""

import csv
import random

from fedbucket.protocol.settings import FileFormat, Table, validate
from fedbucket.tables.formats.sources import Source, read_raw
from tests.support.data.workbooks import write_xlsx

HEADER = ["ref", "depot", "weight", "price", "discount", "returned"]
COLUMNS = {
    "depot": {"kind": "category", "levels": ["east", "north", "west"]},
    "weight": {"kind": "numeric"},
    "price": {"kind": "numeric"},
    "discount": {"kind": "numeric"},
    "returned": {"kind": "category", "levels": ["no", "yes"]},
}
_CONTENT = {"version": 2, "task": "classification", "target": "returned", "model": "additive", "columns": COLUMNS}
TABLE = validate(Table, _CONTENT | {"skip_empty_lines": True}, "test")


def draw_orders(count, seed=0):
    draw = random.Random(seed)
    rows = []
    for number in range(count):
        depot = draw.choice(["east", "north", "west"])
        weight = draw.randint(5, 90)
        price = round(draw.uniform(20, 900), 2)
        discount = draw.randint(1, 60)
        returned = "yes" if draw.random() < discount / 70 else "no"
        rows.append([f"R{seed}{number:04}", depot, weight, price, discount, returned])
    return rows


def sum_orders(rows, label="Total"):
    return [label, None, *(round(sum(row[column] for row in rows), 2) for column in (2, 3, 4)), None]


def save(path, lines):
    """Write lines as a workbook or as CSV, by the suffix. Like a spreadsheet's export, CSV pads short lines."""
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".xlsx":
        return write_xlsx(path, Orders=lines)
    width = max(map(len, lines))
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([*line, *[""] * (width - len(line))] for line in lines)
    return path


def declare(path, **settings):
    return Source.of(path, validate(FileFormat, settings, "test"))


def read_column(source, name="ref"):
    return [cell for block in read_raw(source, [name], skip_empty=True) for cell in block.columns[name].texts()]


def list_refs(rows):
    return [row[0] for row in rows]
