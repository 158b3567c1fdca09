"""The MkDocs hook that adapts a document's links to the published site. mkdocs.yml names it."""

import re
from pathlib import Path
from typing import Any

# Captures the text and the path of a Markdown link. Images, URLs and links with an anchor do not match.
_LINK = re.compile(
    r"(?<!!)"  # not after the "!" of an image
    r"\[([^\]]+)\]"  # [text]
    r"\(((?![a-z]+:|#)[^)#\s]+)\)"  # (path), without a scheme or a "#"
)
_PUBLISHED_SUFFIXES = {".md", ".svg", ".png", ".json"}
_DEPLOY_FOLDER = Path(__file__).resolve().parents[1] / "deploy"  # not part of the site


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Replace links to folders and source files by their text, because the site has no pages for them.

    A link to a folder with a README leads to that README.
    """
    folder = Path(page.file.abs_src_path).resolve().parent

    def rewrite_link(match: re.Match[str]) -> str:
        text, link = match.groups()
        if (folder / link / "README.md").exists():
            return f"[{text}]({link.rstrip('/')}/README.md)"
        is_deploy_file = (folder / link).resolve().is_relative_to(_DEPLOY_FOLDER)
        if Path(link).suffix in _PUBLISHED_SUFFIXES and not is_deploy_file:
            return match[0]
        return text

    return _LINK.sub(rewrite_link, markdown)
