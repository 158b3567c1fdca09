"""Call the command line in this process, and answer the questions at which `new` stops as an analyst would."""

import logging
import re
import shlex
import traceback
from dataclasses import dataclass, field

from click.testing import CliRunner

from fedbucket.ui.cli import main


@dataclass
class Session:
    """The commands of one analysis.

    Attributes:
        flags: the options that `new` has demanded.
        failures: the name and the last words of each command that failed.
    """

    flags: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    _last_error: str = ""

    def run(self, *arguments: str) -> str | None:
        """Return a command's standard output; None if it failed."""
        result = CliRunner().invoke(main, arguments)
        for name in ("", "fedbucket"):
            logging.getLogger(name).handlers.clear()
        if not result.exit_code:
            return str(result.stdout)
        if result.exception and not isinstance(result.exception, SystemExit):
            self.failures.append(f"crash of {arguments[0]}: {''.join(traceback.format_exception(result.exception))}")
            return None
        _, _, reason = result.output.rpartition("Error:")
        self._last_error = reason
        self.failures.append(f"refusal of {arguments[0]}: {' '.join(reason.split())[-400:]}")
        return None

    def draft(self, *arguments: str) -> bool:
        """Run `new` until it has the options that it demands. Return whether it has written a draft."""
        while self.run("new", *arguments, *self.flags) is None:
            answers = [flag for flag in _answer(self._last_error) if flag not in self.flags]
            if not answers:
                return False
            self.failures.pop()
            self.flags += answers
        return True


def _answer(refusal: str) -> list[str]:
    """Return the first option that each question of `new` offers."""
    offers = (re.search(r"(?m)^  .*: (--[a-z-]+ .*)$", question) for question in refusal.split("\n\n"))
    return ["=".join(shlex.split(offer[1])) for offer in offers if offer]
