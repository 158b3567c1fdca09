"""The log of `client run` and `parent run`."""

import logging

from fedbucket.ui.cli.terminal import log_to_terminal


def test_control_characters_are_escaped(monkeypatch, caplog, capsys):
    caplog.set_level(logging.WARNING, "fedbucket")  # so that pytest restores the level after the test
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(), "handlers", [])  # `log_to_terminal` adds no handler if one exists
        log_to_terminal()
        logging.getLogger("fedbucket.test").info("%s", "\x1b[2Jcleared")  # ESC [2J would clear the screen
    assert capsys.readouterr().err.endswith(" \\u001b[2Jcleared\n")
