"""The text templates."""

import pytest

from fedbucket.studies.create import text_task


@pytest.fixture
def excel_csv(tmp_path):
    file = tmp_path / "texts.csv"
    file.write_text("text,label\nlate parcel,delivery\n", encoding="utf-8-sig")
    return str(file)


def test_byte_order_mark_is_ignored(excel_csv):
    _, labels = text_task.data(excel_csv, "test").tensors
    assert labels.tolist() == [1]
