"""The commands in the deployment guide."""

import re

from tests.infra.terraform import INFRA

DEPLOY = (INFRA.parent / "docs" / "how-to" / "deploy.md").read_text(encoding="utf-8")


def blocks_under(title: str) -> list[list[str]]:
    """Return the lines of each block to type, from the heading that begins so to the next heading."""
    (text,) = re.findall(rf"^## {title}[^\n]*\n(.*?)(?=^## )", DEPLOY, re.MULTILINE | re.DOTALL)
    shown = re.findall(r"^```text\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [block.splitlines() for block in shown if not block.startswith("$ ")]  # those show an output
