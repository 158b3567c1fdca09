"""The commands in the deployment guide."""

import re

from tests.infra.terraform import INFRA

DEPLOY = (INFRA.parent / "docs" / "how-to" / "deploy.md").read_text(encoding="utf-8")


def blocks_under(title: str) -> list[list[str]]:
    """Return the lines of each command block in the section whose heading starts with `title`."""
    (text,) = re.findall(rf"^## {title}[^\n]*\n(.*?)(?=^## )", DEPLOY, re.MULTILINE | re.DOTALL)
    blocks = re.findall(r"^```text\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [block.splitlines() for block in blocks if not block.startswith("$ ")]  # a prompt marks sample output
