"""Which differences between recordings fail the comparison, which are only shown, and which are ignored.

A difference in "data" fails the comparison, and one in "text" is only shown. Timings are ignored.
"""

import os

import pytest

from tests.reference.comparison import compare_recordings, format_differences
from tests.support.seeded import seed_noise, sitecustomize


@pytest.fixture
def compare(tmp_path):
    def compare_files(before, after):
        for side, files in {"before": before, "after": after}.items():
            folder = tmp_path / side / "study"
            folder.mkdir(parents=True)
            for name, content in files.items():
                (folder / name).write_text(content)
        return compare_recordings(tmp_path / "before", tmp_path / "after", ["study"])

    return compare_files


@pytest.mark.parametrize(
    ("file", "old", "new", "expected"),
    [
        ("model.safetensors", "a", "a", []),
        ("model.safetensors", "a", "b", ["data"]),
        ("summary.json", '{"auc": 0.3}', '{"auc": 0.30000000000000004}', ["data"]),
        ("summary.json", '{"rows": 1}', '{"rows": 1.0}', ["data"]),
        ("summary.json", '{"rows": 1}', '{"rows": 1, "warnings": []}', ["data"]),
        ("summary.json", '{"description": "a"}', '{"description": "b"}', ["data"]),
        ("summary.json", "{}", "{", ["data"]),
        # A schema's descriptions are ignored. In the second case, "description" is the name of a setting.
        ("a.schema.json", '{"description": "a"}', '{"description": "b"}', []),
        ("a.schema.json", '{"description": {"default": 1}}', '{"description": {"default": 2}}', ["data"]),
        ("federation.toml", "rounds = 3 # old", "rounds = 3 # new", ["text"]),
        ("federation.toml", "rounds = 3", "rounds = 4", ["data", "text"]),
        ("check.json", '{"preflight": {"round_seconds": 1}}', '{"preflight": {"round_seconds": 2}}', []),
        ("check.status", "exit status 1", "exit status 0", ["data"]),
        ("check.txt", "about 1\xa0s, and all rounds 3\xa0s", "about 2\xa0s, and all rounds 6\xa0s", []),
        ("settings.log", "a" * 64, "b" * 64, ["data", "text"]),  # a digest within a text counts as data
        ("run.log", "warning: few rows", "", ["text"]),
        ("run.log", "round 1/3  0:01 left", "round 1/3  0:07 left", []),
    ],
)
def test_kind_of_difference(compare, file, old, new, expected):
    differences = compare({file: old}, {file: new})
    assert ["text" if difference.is_text else "data" for difference in differences] == expected


def test_missing_and_new_files_fail(compare):
    differences = compare({"a.txt": ""}, {"b.txt": ""})
    assert [difference.file for difference in differences if not difference.is_text] == ["a.txt", "b.txt"]


def test_scenario_without_any_recording_fails(compare):
    (difference,) = compare({}, {})
    assert not difference.is_text


def test_repeated_change_of_text_is_shown_once(compare):
    differences = compare({"a.txt": "old", "b.txt": "old"}, {"a.txt": "new", "b.txt": "new"})
    assert format_differences(differences).count("+new") == 1


def test_noise_ignores_the_calling_module_only_on_request(monkeypatch):
    def draw_from(module):
        """Return seeded random bytes, as if the module of this name had asked for them."""
        with monkeypatch.context() as patch, seed_noise("reference"):
            patch.setitem(globals(), "__name__", module)
            return os.urandom(16)

    assert draw_from("fedbucket.old") != draw_from("fedbucket.new")
    monkeypatch.setenv(sitecustomize.ANY_CALLER, "1")
    assert draw_from("fedbucket.old") == draw_from("fedbucket.new")
