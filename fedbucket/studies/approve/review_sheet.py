"""The printable sheet of a review, for a data protection officer: one page, and an annex with every setting."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from fedbucket._version import __version__
from fedbucket.files import replacing
from fedbucket.protocol.notices import FOLDED_ON_SHEET, Notice, without_repeats
from fedbucket.protocol.privacy.earlier_training import EarlierTraining, state_model_privacy
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.study_notices import list_study_notices
from fedbucket.studies.approve.review import Review
from fedbucket.studies.approve.review_notices import list_review_notices, warn_of_custom_code
from fedbucket.studies.approve.review_text import describe_decision, list_sections
from fedbucket.studies.approve.study_text import describe_coordinator, describe_study
from fedbucket.wording import format_time

# Maps a text's maximum length in characters to the largest font size, in points, that fits it on one A4 or Letter page.
_FONT_SIZES = {2700: 9.5, 3700: 8.5}
_SMALLEST_FONT_SIZE = 7.5
_ANNEX_HEADINGS = ("Columns", "Settings", "Labels")
_DRAFT = Notice(
    "draft",
    "This study has not been proposed.",
    "Its sites, quorum and secure aggregation are chosen when it is proposed. Each member then gets a final sheet "
    "with its own budget.",
)
Sections = Mapping[str, Sequence[str | Notice]]


def write_sheet(path: Path, review: Review, now: float) -> None:
    """Write the sheet as one HTML file. It has every notice, but nothing that was counted in the local data."""
    decision: list[str | Notice] = [describe_decision(review)]
    if review.approval is None:  # the member has neither approved nor declined the study
        decision += [Notice("refusal", f"It cannot be approved: {refusal}") for refusal in review.refusals]
    sections: Sections = {
        "Warnings": without_repeats(map(_without_local_data, list_review_notices(review))),
        **list_sections(review, brief=True),
        "Decision": decision,
    }
    _write(path, review.settings, review.client, sections, now, review.earlier_training)


def write_draft_sheet(
    path: Path, draft: FederationSettings, purpose: str | None, coordinator: str | None, now: float
) -> None:
    """Write the sheet of a study that is not proposed yet, for an ethics board. It needs no member and no data."""
    sections: Sections = {
        "Draft": [_DRAFT],
        "Warnings": [*list_study_notices(draft), *warn_of_custom_code(draft)],
        "Purpose": [f"“{purpose}”" if purpose else "Not stated."],
        "Parties": [f"{describe_coordinator(coordinator)} It receives the updates. Every member can read the models."],
        **describe_study(draft, brief=True),
    }
    _write(path, draft, client=None, sections=sections, now=now)


def _without_local_data(notice: Notice) -> Notice:
    """Return the notice without its detail if that detail quotes the local data."""
    quotes_local_data = notice.code in FOLDED_ON_SHEET
    if quotes_local_data:
        return replace(notice, detail="")
    return notice


def _choose_font_size(sections: Sections) -> float:
    characters = 0
    for paragraphs in sections.values():
        characters += sum(len(str(paragraph)) for paragraph in paragraphs)
    for most_characters, font_size in _FONT_SIZES.items():
        if characters <= most_characters:
            return font_size
    return _SMALLEST_FONT_SIZE


def _write(
    path: Path,
    settings: FederationSettings,
    client: str | None,
    sections: Sections,
    now: float,
    earlier: EarlierTraining | None = None,
) -> None:
    """Write the sections and an annex with the complete settings. `client` is None for a draft."""
    from fedbucket.reports.render.html import fill  # imports Jinja

    full_description = describe_study(settings, brief=False)
    annex = {heading: full_description[heading] for heading in _ANNEX_HEADINGS if full_description[heading]}
    exceptions = state_model_privacy(settings, earlier).outside
    if exceptions:
        annex["Outside the guarantee"] = [f"{subject}: {explanation}." for subject, explanation in exceptions]
    page = fill(
        "approval.html",
        study=settings.name,
        client=client,
        sections={heading: paragraphs for heading, paragraphs in sections.items() if paragraphs},
        annex=annex,
        points=_choose_font_size(sections),
        digest=settings.sha256,
        written=format_time(now),
        version=__version__,
    )
    with replacing(path) as temporary_file:
        temporary_file.write_text(page, encoding="utf-8")
