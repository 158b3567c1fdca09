"""Follow the first tutorial: save its scripts, type its commands, and compare the output that it shows."""

import re
import shlex
import subprocess
from contextlib import ExitStack

from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.emulating import EmulateProcess

# Replacements that turn the tutorial for Google Cloud into the tutorial for Azure.
IN_AZURE = {
    "Google Cloud, under functions-framework": "Azure, under the Azure Functions runtime",
    "gs://": "az://emulator/",
    "STORAGE_EMULATOR_HOST=http://emulator:…@127.0.0.1:27272": "AZURE_STORAGE_CONNECTION_STRING=…",
    "$ fedbucket emulate": "$ fedbucket emulate --cloud azure",
}


def shorten_studies(page):
    """Return the page with two rounds in place of twenty, in its commands and its output."""
    edit = "sed -i.bak 's/^rounds = 20/rounds = 2/' demo/federation.toml"
    page = re.sub(r"(rounds=|round \d/|model )20\b", r"\g<1>2", page)
    # In a sentence, the output may write the number as a word, so accept any text there.
    page = page.replace("20 rounds,", "2 rounds,").replace("20 rounds", "… rounds")
    page = page.replace("the study finds its own clip norm and learning rates", "a fixed clip norm of 1")
    # After two rounds, the noise decides at how many sites the federated model is significantly better.
    page = re.sub(r"By accuracy, .*\nat all three sites\.\n", "", page)
    return page.replace("$ fedbucket new demo --no-privacy\n", f"$ fedbucket new demo --no-privacy\n$ {edit}\n")


def list_missing(shown, output):
    """Return the lines that the tutorial shows and the real output lacks.

    "…" matches any text. Ports and the names of uploading clients are ignored, because they vary between runs.
    """

    def normalise(text):
        return re.sub(r"upload of \S+|127\.0\.0\.1:\d+", "*", text.replace("\N{NO-BREAK SPACE}", " "))

    patterns = {}
    for line in shown:
        literal_parts = normalise(line).split("…")
        patterns[line] = ".*".join(map(re.escape, literal_parts))
    return [line for line, pattern in patterns.items() if not re.search(pattern, normalise(output))]


class TutorialRunner(ExitStack):
    """A reader who follows the tutorial's code blocks in order.

    A `python` block is saved as a script, and a `console` block is typed into a shell. A `text` block shows further
    output of the running emulator, and a line `^C` in it stops the emulator.
    """

    def __init__(self, folder, environment, cloud):
        super().__init__()
        self.folder = folder
        self.environment = environment
        self.cloud = cloud
        self.source_command = ":"  # the latest `. FILE` command, which is repeated in each new shell; ":" does nothing
        self.output = ""  # of all finished commands, for the test to inspect

    def follow(self, is_short):
        page = (ROOT / "docs/tutorial/the-loop-by-hand.md").read_text()
        if is_short:
            page = shorten_studies(page)
        if self.cloud == "azure":
            for old, new in IN_AZURE.items():
                page = page.replace(old, new)
        code_block = r"^```(?P<language>\w+)\n(?P<content>.*?)^```$"  # such as "```python\nprint()\n```"
        for language, content in re.findall(code_block, page, re.MULTILINE | re.DOTALL):
            if language == "python":
                if self.cloud != "azure" and "for Azure" in content:
                    continue  # this version of bucket.py would overwrite the one for Google Cloud
                first_line = re.match(r"# (?P<file_name>\w+\.py)", content)
                (self.folder / first_line["file_name"]).write_text(content)
            elif language == "text":
                self.watch(content.splitlines())
            elif language == "console":
                _, *steps = re.split(r"^\$ ", content, flags=re.MULTILINE)  # each step starts with the prompt "$ "
                for step in steps:
                    command, *shown = step.splitlines()
                    self.type(command, *shown)

    def watch(self, shown):
        """Wait until the emulator has printed the lines in `shown`, and stop it if they include `^C`."""
        lines = [line for line in shown if line != "^C"]
        self.emulator.wait_until(lambda output: not list_missing(lines, output))
        if "^C" in shown:
            assert self.emulator.stop() == 0

    def type(self, command, *shown):
        """Run a command of the tutorial, and check that its output has the lines in `shown`."""
        if command.startswith(". "):
            self.source_command = command
        elif command.startswith("fedbucket emulate") and "--until-finished" not in command:
            # This command keeps running, so start it in the background.
            self.emulator = self.enter_context(EmulateProcess(shlex.split(command), self.folder, self.environment))
            self.watch(shown)
        else:
            script = ["bash", "-ec", f"exec 2>&1; {self.source_command}; {command}"]
            process = subprocess.run(
                script, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT
            )
            self.output += process.stdout
            assert process.returncode == 0, f"{command}\n{process.stdout}"
            assert "Traceback" not in process.stdout, process.stdout
            missing = list_missing(shown, process.stdout)
            assert missing == [], f"{missing} not in\n{process.stdout}"
