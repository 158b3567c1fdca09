"""`fedbucket join --finish`, without a cloud."""

from unittest.mock import Mock

from click.testing import CliRunner

from fedbucket.ui.cli.consortium import join


def test_finish_warns_that_min_rows_is_ignored(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "invite.json").touch()
    monkeypatch.setattr(join, "read_invitation", Mock())
    monkeypatch.setattr(join.CloudOptions, "choose_record", Mock())
    monkeypatch.setattr(join.CloudOptions, "apply_root", Mock(return_value=False))
    result = CliRunner().invoke(join.command, ["invite.json", "--finish", "--min-rows", "5"])
    assert result.exit_code == 0
    assert "--min-rows" in result.output
