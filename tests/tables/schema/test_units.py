"""`new` asks about another unit, and not about sites that really differ."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.tables.schema.sites import Sites

# Each site's mean and standard deviation.
OTHER_UNITS = {
    "pounds": [(75, 12), (70, 11), (165, 26)],
    "fahrenheit": [(37, 0.6), (98.6, 1.1)],
    "metres at two sites": [(1.7, 0.1), (172, 9), (1.68, 0.1), (169, 10)],
    "thousands at one of unequal firms": [(2, 0.4), (6, 1), (36, 7), (9000, 1800)],
    "negative": [(-5, 1), (-50, 10)],
}
REAL_DIFFERENCES = {
    "calendar years": [(1930, 7), (1970, 7), (2005, 3)],
    "a continuum": [(4, 0.5), (5.5, 0.6), (7, 0.8), (9, 1)],
    "children and the elderly": [(9, 4), (80, 6)],
    "overlapping neighbours": [(10, 2), (10, 2), (12, 5), (20, 4), (21, 4)],
    "firms of all sizes": [(2, 0.4), (6, 1), (36, 7), (44, 9), (70, 14), (420, 80), (530, 100)],
    "around zero": [(-2, 0.5), (0.01, 0.5), (2, 0.5)],
}


@pytest.mark.parametrize("name", OTHER_UNITS | REAL_DIFFERENCES)
def test_only_another_unit_gets_a_question(tmp_path, name):
    generator = np.random.default_rng(0)
    files = []
    for index, (mean, sd) in enumerate((OTHER_UNITS | REAL_DIFFERENCES)[name]):
        files.append(tmp_path / f"{index}.csv")
        pd.DataFrame({"x": generator.normal(mean, sd, 200).round(2), "y": [0, 1] * 100}).to_csv(files[-1], index=False)
    assert bool(Sites(files).describe_other_range("x", map(str, files))) == (name in OTHER_UNITS)
