"""A terminal's table stays aligned, whatever the script of its labels."""

from fedbucket.reports.render.text import align


def test_combining_and_wide_characters_keep_the_columns():
    accented = "Zu\N{COMBINING DIAERESIS}rich"
    lines = align([[accented, "1"], ["東京", "22"], ["Lugano", "333"]])
    assert lines == [f"  {accented}    1", "  東京     22", "  Lugano  333"]
