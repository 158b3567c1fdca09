"""What `make site` does to a document before it becomes a page: mkdocs.yml names it among its hooks."""

import re
from pathlib import Path
from typing import Any

_LINK = re.compile(r"(?<!!)\[([^\]]+)\]\(((?![a-z]+:|#)[^)#\s]+)\)")
_SHOWN = {".md", ".svg", ".png", ".json"}
_SCRIPTS = Path(__file__).resolve().parents[1] / "deploy"  # not part of the site


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Return the document without its links to folders and to code, which a code host shows and a page cannot.

    A link to a folder with a README leads there.
    """
    folder = Path(page.file.abs_src_path).resolve().parent

    def led(found: re.Match[str]) -> str:
        text, link = found.groups()
        if (folder / link / "README.md").exists():
            return f"[{text}]({link.rstrip('/')}/README.md)"
        is_published = not (folder / link).resolve().is_relative_to(_SCRIPTS)
        if Path(link).suffix in _SHOWN and is_published:
            return found[0]
        return text

    return _LINK.sub(led, markdown)
