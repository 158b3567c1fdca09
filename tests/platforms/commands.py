"""Made-up tables, and commands in processes of their own."""

import random
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

SITES = ("lyon", "basel", "genoa")


def write_table(path, rows=600):
    """Write patients whose risk rises with age."""
    generator = random.Random(str(path))
    lines = ["age,died"]
    for age in generator.choices(range(30, 95), k=rows):
        lines.append(f"{age},{'yes' if generator.gauss(62, 15) < age else 'no'}")
    Path(path).write_text("\n".join(lines) + "\n")


@contextmanager
def started(line, **options):
    command = [sys.executable, "-m", "fedbucket", *line.split()]
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, encoding="utf-8", **streams, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def finish(process, status=0):
    output, _ = process.communicate(timeout=600)
    assert process.returncode == status, output
    assert "Traceback" not in output, output
    return output


def run(line, status=0, **options):
    with started(line, **options) as process:
        return finish(process, status)
