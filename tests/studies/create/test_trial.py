"""Writing a federation from data files."""

import pytest

from fedbucket.protocol.errors import SettingsError
from fedbucket.studies.create.trial import federation_from


def test_zero_epsilon_is_refused(tmp_path):
    file = tmp_path / "north.csv"
    lines = ["age,ill\n"]
    for row in range(200):
        age = 20 + row % 47
        ill = row % 2
        lines.append(f"{age},{ill}\n")
    file.write_text("".join(lines))
    with pytest.raises(SettingsError, match=r"privacy\.epsilon"):
        federation_from(tmp_path / "study", [file], target="ill", epsilon=0)
    assert not (tmp_path / "study").exists()
