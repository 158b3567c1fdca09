"""The steps of `fedbucket offer` below the command: the table's layout, size, budget and ledger."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.offers import list_own_offers, record_offer
from fedbucket.client.data import choose_download_scratch, client_source
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.table_choice import list_same_persons
from fedbucket.files import private_scratch
from fedbucket.protocol.consortium.offers import round_up_size
from fedbucket.protocol.errors import FedbucketError, LedgerError, NotFound, SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.studies.members import joining, table_drafts
from fedbucket.studies.members.joining import Draft
from fedbucket.studies.members.ledger_index import LedgerIndex, data_marks
from fedbucket.studies.members.used_tables import refuse_forgetting
from fedbucket.tables.detect.file_section import update_declaration
from fedbucket.tables.detect.layout import detect_header, survey_rows
from fedbucket.tables.formats.normalising import name_key
from fedbucket.tables.formats.reading import describe_missing
from fedbucket.tables.formats.sources import Source, declaration_of, locate_columns, read_names
from fedbucket.tables.schema.persons import count_persons
from fedbucket.wording import sentence


@dataclass(frozen=True)
class Size:
    """How many rows a table has, and how many persons if it declares a column for them."""

    examples: int
    persons: int | None

    def round_up(self) -> "Size":
        """Return the sizes that an offer declares by default."""
        return Size(round_up_size(self.examples), None if self.persons is None else round_up_size(self.persons))

    def __str__(self) -> str:
        return f"{self.examples:,} rows" + ("" if self.persons is None else f" of {self.persons:,} persons")


@dataclass(frozen=True)
class TableOffer:
    """What a member asks for. None keeps what its client.toml has.

    Attributes:
        label: the name by which studies ask for the table.
        dataset, budget: the name of its ledger, and the ε of a new one.
        is_disjoint: whether a person has confirmed that none of its persons is in another table.
    """

    consortium: str
    label: str
    data: str | None = None
    person: str | None = None
    dataset: str | None = None
    budget: float | None = None
    is_disjoint: bool = False


def draft_offer(member: Member, draft: Draft, offer: TableOffer, index: LedgerIndex) -> Draft:
    """Return the draft in which the table answers to its label; raises LedgerError or SettingsError."""
    dataset = offer.dataset or (offer.label if offer.is_disjoint else None)
    draft = table_drafts.choose_table(draft, offer.consortium, offer.label, offer.data, dataset)
    refuse_forgetting(member, draft, index)
    draft = add_table_budget(draft.with_table_values({"person": offer.person}), offer.budget)
    draft = table_drafts.assign_table(draft, offer.consortium, offer.label)
    _check_ledger(member, draft, offer.is_disjoint)
    return draft


def list_offer_notices(member: Member, draft: Draft, index: LedgerIndex) -> Iterator[Notice]:
    """Yield what a person should know about the table's ledger before confirming."""
    own = draft.own
    for other in index.find(data_marks(draft.folder, own.data)):
        if (other.state, other.dataset) != (member.client.settings.state, own.dataset):
            yield Notice("other-ledger", f"These data also have the ledger {other.dataset!r} of {other.client}.")
    undeclared = None
    if joining.has_ledger(member.state, own.dataset):
        undeclared = describe_undeclared_person(member, own)
    if undeclared:
        yield Notice("other-ledger", sentence(undeclared))


def store_offer(
    member: Member,
    draft: Draft,
    offer: TableOffer,
    size: Size,
    index: LedgerIndex,
    random_bytes: Callable[[int], bytes],
) -> None:
    """Open the table's ledger if it is new, and store the settings and the offer."""
    if draft.own.budget is not None:
        stored = draft.with_values({"state": member.client.settings.state})  # a Terraform root's settings have none
        joining.open_ledger(stored, member.state, index, random_bytes, offer.is_disjoint)
    draft.write()
    record_offer(member, offer.consortium, offer.label, size.examples, size.persons)


def require_offered(member: Member, consortium: str, label: str) -> None:
    """Raise NotFound unless the member offers a table under this label."""
    offered = {offer.table for offer in list_own_offers(member, consortium) if offer.examples is not None}
    if label not in offered | member.membership(consortium).tables.keys():
        raise NotFound(f"{member.id} does not offer a table {label!r} to {consortium}")


def retract_offer(member: Member, draft: Draft, consortium: str, label: str) -> Draft:
    """Store that no table answers to a label, and return the draft that was written."""
    draft = table_drafts.unassign_table(draft, consortium, label)
    draft.write()
    record_offer(member, consortium, label, None, None)
    return draft


def choose_consortium(client: ClientSettings, wanted: str | None, source: str) -> str:
    """Return the consortium that is meant; raises SettingsError unless exactly one fits."""
    joined = [membership.name for membership in client.consortium]
    if wanted in joined or (wanted is None and len(joined) == 1):
        return wanted or joined[0]
    raise SettingsError(source, [f"expected --consortium with one of those that it has joined: {', '.join(joined)}"])


def add_table_budget(draft: Draft, epsilon: float | None) -> Draft:
    """Return the draft in which a table's own ledger has a budget, with the unit and δ of the member's."""
    own = draft.own
    usual = draft.settings.budget
    if own.budget is not None and epsilon in (None, own.budget.epsilon):
        return draft
    if own.budget is not None:
        problem = f"the ledger {own.dataset!r} has the budget ε = {own.budget.epsilon:g}: leave the option out, or edit"
        raise SettingsError("--budget", [f"{problem} {draft.path}"])
    if usual is None and epsilon is not None:
        raise SettingsError("--budget", [f"{draft.path} has no [budget]: set one with `fedbucket join --budget`"])
    if usual is None:
        return draft
    if epsilon is None:
        raise SettingsError("--budget", [f"is missing: the ε that all studies together may spend on {own.dataset!r}"])
    return draft.with_table_values({"budget": usual.model_dump() | {"epsilon": epsilon}})


def measure_table(draft: Draft) -> tuple[Draft, Size]:
    """Return the draft with the table's detected layout, and the table's exact size. No schema has a part in it.

    Raises:
        SettingsError: the declared person column is not in the table.
        FedbucketError, OSError: the table cannot be read.
    """
    own = draft.own
    if not in_bucket(own.data):
        (draft.folder / own.data).stat()
    with private_scratch(choose_download_scratch(own)) as cache:
        located = client_source(draft.folder, own, cache)
        given = Source.of(located, declaration_of(located))
        source, survey = survey_rows(detect_header(given), lambda each: _list_unique_names(each)[:1])
        size = Size(survey.rows, None if own.person is None else _count_persons(source, own.person))
    if source.declared.model_dump() == given.declared.model_dump():
        return draft, size
    return replace(draft, text=update_declaration(draft.text, source.declared, draft.table)), size


def describe_undeclared_person(member: Member, own: ClientSettings) -> str | None:
    """Return a warning if the table's ledger would refuse studies by its person column."""
    if own.person is None or own.budget is None:
        return None
    charges = Ledger(member.state, own.dataset).chain().charges.values()
    first = next((charge.person for charge in charges), None)
    if first is None or name_key(first) in list_same_persons(own):
        return None
    return (
        f"the ledger {own.dataset!r} identifies a person by {first!r}, and refuses studies by {own.person!r}. If both "
        f'identify the same persons, declare person = "{first}" for the table that has it'
    )


def _list_unique_names(source: Source) -> list[str]:
    names = read_names(source)
    return [name for name, places in locate_columns(names, names, source.declared).items() if len(places) == 1]


def _count_persons(source: Source, person: str) -> int:
    names = read_names(source)
    if not locate_columns(names, [person], source.declared)[person]:
        raise SettingsError("--person", [f"{Path(source).name}: {describe_missing([person], names)}"])
    return count_persons([source], person).count


def _check_ledger(member: Member, draft: Draft, is_disjoint: bool) -> None:
    """Raise LedgerError unless a table gets a ledger of its own exactly if its persons are declared disjoint."""
    own = draft.own
    sharing = [name for name, table in draft.settings.list_tables().items() if table.dataset == own.dataset]
    if is_disjoint and sharing != [draft.table]:
        raise LedgerError(f"another table has the ledger {own.dataset!r}: name the new one with --dataset")
    known = {table.dataset for table in member.client.settings.list_tables().values()}
    if not is_disjoint and own.dataset not in known and not joining.has_ledger(member.state, own.dataset):
        raise LedgerError(
            f"there is no ledger {own.dataset!r}. Add --new-ledger only if none of this table's persons is, or will "
            "be, in your other tables. Nothing was changed"
        )


def choose_size(draft: Draft, examples: int | None, persons: int | None) -> tuple[Draft, Size, str]:
    """Return the draft with the detected layout, the size to declare, and what was found in the table."""
    try:
        draft, exact = measure_table(draft)
    except SettingsError:
        raise
    except (FedbucketError, OSError) as error:
        if examples is None:
            remedy = "For data that cannot be read from here, or that only a task reads, give --examples"
            raise FedbucketError(f"{draft.own.data} could not be counted: {error}. {remedy}") from error
        return draft, Size(examples, persons), f"not read ({error})"
    rounded = exact.round_up()
    return draft, Size(examples or rounded.examples, persons or rounded.persons), str(exact)
