"""`fedbucket new --from`: write a federation with one client per data file, ready to run on this machine."""

import shutil
import tomllib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from fedbucket.client.holdout_key import public_holdout_key
from fedbucket.learners.kinds import kind_named
from fedbucket.learners.proposals.defaults import DEADLINE, can_mask, choose_epsilon, choose_methods, choose_unit
from fedbucket.learners.proposals.labels import add_labels, describe_changed_units
from fedbucket.learners.proposals.prediction import PredictionRequest
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.protocol.errors import RequestError, SettingsError, TaskError
from fedbucket.protocol.settings import FederationSettings, FileFormat, Table, check_identifier, validate
from fedbucket.studies.create import fill
from fedbucket.studies.create.column_choice import narrow_columns
from fedbucket.studies.create.large_tables import judge_sizes, note_sampling
from fedbucket.studies.create.left_out import note_left_out_rows
from fedbucket.studies.create.protection import (
    DEFAULT_EPSILON,
    format_client,
    format_masks,
    format_privacy,
    generate_keys,
    write_keys,
)
from fedbucket.studies.create.section import section
from fedbucket.studies.create.trial_sites import OneTable, SiteData, TrialSites, find_sites, open_tables
from fedbucket.tables.checks.checking import Checked, check
from fedbucket.tables.checks.fitness import list_losses
from fedbucket.tables.detect.file_section import format_declaration, toml_value
from fedbucket.tables.formats.image_folders import has_images
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.inclusion import with_criteria
from fedbucket.tables.schema.persons import count_sites_per_person
from fedbucket.tables.schema.proposal import Proposal
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.width import refuse_wide_table
from fedbucket.wording import count

_QUORUM = 2
_RATES = {"classification": 4.0, "regression": 0.75}  # these steps do not overshoot on rows of norm at most 1


@dataclass(frozen=True)
class Trial:
    """A federation's folder that is not written yet.

    Attributes:
        files: their content, by their paths in the folder.
        private_keys: each client's masking key.
        rows: the size of each client's table.
        sites_per_person: the most sites that one person is at. Identifiers of separate files are not compared.
    """

    folder: Path
    proposal: Proposal
    files: Mapping[str, bytes] = field(repr=False)
    private_keys: Mapping[str, str] = field(repr=False)
    sites: TrialSites
    rows: Mapping[str, int]
    sites_per_person: int

    @property
    def settings(self) -> FederationSettings:
        """The settings in its federation.toml; raises SettingsError."""
        content = tomllib.loads(self.files["federation.toml"].decode())
        return validate(FederationSettings, content, str(self.folder / "federation.toml"))

    def write(self) -> list[Path]:
        """Create the folder, and return its files; raises SettingsError if it exists."""
        _require_new(self.folder)
        written = [*_write_files(self.folder, self.files), *write_keys(self.folder / "clients", self.private_keys)]
        try:
            return written + self.sites.write_rows(self.folder)
        except BaseException:  # such as a full disk; a study would run on the truncated tables
            shutil.rmtree(self.folder, ignore_errors=True)
            raise

    def write_draft(self) -> list[Path]:
        """Create the folder with only what `fedbucket start` reads; raises SettingsError if it exists."""
        _require_new(self.folder)
        shared = {name: each for name, each in self.files.items() if not name.startswith(("clients/", "local.toml"))}
        return _write_files(self.folder, shared)


def federation_from(
    path: Path,
    files: Sequence[Path | str],
    target: str | None = None,
    model: str | None = None,
    person: str | None = None,
    regression: ModelRequest | None = None,
    include: Sequence[str] = (),
    epsilon: float | None = DEFAULT_EPSILON,
    encoder: ModelRequest | None = None,
) -> tuple[list[Path], Proposal]:
    """Write a federation folder at `path`, named for its last part, and return its files and what was proposed.

    The data are not copied. Only the proposed schema and each client's declared number of rows come from them.

    Args:
        files: files, folders of shards, or URLs of objects or prefixes in buckets.
        model: the value of `table.model`. None takes the default.
        person: the column that identifies a person; None looks for one, and "" takes none.
        regression: asks for a generalised linear model, a survival model or a validation.
        include: inclusion criteria, such as `age >= 18`.
        epsilon: for one row or person at δ = 1e-5; None for no differential privacy.
        encoder: asks for a classifier of images or texts on a pretrained encoder.

    Raises:
        SettingsError: the folder exists, or a name cannot be a federation's or a client's.
        TaskError: a file is no table, or there is nothing to learn from it.
    """
    request = encoder or regression or PredictionRequest(model)
    epsilon = epsilon if request.wants_privacy else None
    return write_federation(path, files, request, Scope(target, person, include), epsilon)


def write_federation(
    path: Path, files: Sequence[Path | str], request: ModelRequest, scope: Scope, epsilon: float | None
) -> tuple[list[Path], Proposal]:
    """Do the same as `federation_from` for a request of any kind. `epsilon` decides whether the study is private."""
    trial = draft_trial(path, files, request, replace(scope, is_private=epsilon is not None), epsilon)
    return trial.write(), trial.proposal


def draft_trial(
    path: Path,
    files: SiteData,
    request: ModelRequest,
    scope: Scope,
    epsilon: float | None = None,
    masked: bool | None = None,
) -> Trial:
    """Return the folder that `federation_from` would write. A private study's `epsilon` defaults to its kind's.

    Args:
        masked: whether it has secure aggregation; None proposes that where it can hide anything.
    """
    check_identifier(path.name)
    _require_new(path)
    if isinstance(files, OneTable) and request.reads_images and not getattr(request, "text", None):
        raise RequestError("site" if files.site else "sites", "images are not divided: give one folder per site")
    chosen = request.only_inputs or scope.columns
    refuse_wide_table("the inputs", len(chosen or ()))
    uses_all_columns = chosen is None and not request.reads_images
    found = find_sites(files, scope.person, uses_all_columns)
    clients = {name: name if found.ids else str(table) for name, table in found.tables.items()}
    with open_tables(found.tables, uses_all_columns) as sites:
        proposal = _propose(sites, request, scope.matched_with(sites.names))
        sources = dict(zip(clients, sites.sources, strict=True))
        checked = {client: _check_site(client, source, proposal.table) for client, source in sources.items()}
        proposal = note_left_out_rows(proposal, sources, checked)
        persons = proposal.persons if found.ids else None
        if persons:
            sites_per_person = count_sites_per_person(sites.sources, persons.column)
        else:
            sites_per_person = 1
        proposal, federation, private_keys = _draft_federation(
            path, proposal, request, scope, epsilon, masked, clients, checked
        )
        settings = validate(FederationSettings, tomllib.loads(federation), str(path / "federation.toml"))
        proposal = judge_sizes(note_sampling(proposal, sites, checked), settings, sources)
    contents = {
        "federation.toml": federation,
        "local.toml": _format_local(proposal.table, found.rows_without_site, sites_per_person),
    }
    for client, source in sources.items():
        proposal, declaration = _declare_file(proposal, client, source, checked[client])
        data = toml_value(found.locate(client, path))
        if sites.is_large and proposal.table.person:  # blocks by person need the site's own declaration
            data += f"\nperson = {toml_value(proposal.table.person)}"
        contents[f"clients/{client}.toml"] = format_client(settings, client, data) + declaration
    encoded = {name: text.encode() for name, text in contents.items()} | request.files
    rows = {client: each.rows for client, each in checked.items()}
    return Trial(path, proposal, encoded, private_keys, found, rows, sites_per_person)


def _draft_federation(
    path: Path,
    proposal: Proposal,
    request: ModelRequest,
    scope: Scope,
    epsilon: float | None,
    masked: bool | None,
    clients: Mapping[str, str],
    checked: Mapping[str, Checked],
) -> tuple[Proposal, str, Mapping[str, str]]:
    """Return the proposal as it suits the roster, its federation.toml, and the clients' private masking keys."""
    model = proposal.table.model
    epsilon = (epsilon or choose_epsilon(model)) if scope.is_private else None
    unit = choose_unit(scope.is_private and bool(proposal.table.person), model)
    examples = {name: declared_examples(file, checked[name], proposal.table, unit) for name, file in clients.items()}
    table = request.adapt_to_roster(proposal.table, examples, scope.is_private)
    proposal = _doubt_copies(replace(proposal, table=table), checked)
    is_masked = _choose_masks(masked, len(clients), table)
    private_keys, public_keys = generate_keys(list(clients)) if is_masked else ({}, {})
    rounds = request.count_rounds(table, scope.is_private)
    protection = format_privacy(epsilon, unit)
    if is_masked:
        if kind_named(model).keeps_full_quorum:
            fallback_quorum = None
        else:
            fallback_quorum = _choose_quorum(table, len(clients))
        protection += format_masks(masked is None, fallback_quorum)
    federation = _format_federation(path.name, proposal, rounds, examples, protection, public_keys)
    settings = validate(FederationSettings, tomllib.loads(federation), str(path / "federation.toml"))
    fallback = request.drop_unaffordable(settings, table.model_dump(), request.expect_event_rate(proposal))
    if fallback is not None:
        table, notice = fallback
        proposal = replace(proposal, table=table, notices=(*proposal.notices, notice))
        federation = _format_federation(path.name, proposal, rounds, examples, protection, public_keys)
    return proposal, federation, private_keys


def _doubt_copies(proposal: Proposal, checked: Mapping[str, Checked]) -> Proposal:
    doubtful = dict(proposal.doubtful)
    for name, doubt in _describe_copies(checked, proposal.table).items():
        doubtful[name] = f"{doubtful[name]}. It also {doubt}" if name in doubtful else doubt
    return replace(proposal, doubtful=doubtful)


def _declare_file(proposal: Proposal, client: str, source: Source, checked: Checked) -> tuple[Proposal, str]:
    """Return the proposal with a doubt about each column that a client loses, and that client's `[file]` section."""
    table = proposal.table
    # Risks in another unit are never accepted unasked: those below 1 would count as they are.
    lost = [name for name, _ in list_losses(checked, table) if name != table.risk_column]
    doubt = f"loses a class or most of its values at {client}, whose client.toml accepts that"
    declaration = format_declaration(_complete_declaration(source, table, lost))
    doubted = replace(proposal, doubtful=dict.fromkeys(lost, doubt) | dict(proposal.doubtful))
    return doubted, declaration and f"\n# How this file is written.\n{declaration}"


def _format_local(table: Table, rows_without_site: int, sites_per_person: int) -> str:
    heading, *others = fill("table-additive-local.toml" if table.uses_sums else "table-local.toml").split("\n")
    if rows_without_site:
        others.insert(0, f"rows_without_site = {rows_without_site}  # left out when the table was divided")
    if sites_per_person > 1:
        others.insert(0, f"sites_per_person = {sites_per_person}    # the most sites that have the same identifier")
    return "\n".join([heading, *others])


def _choose_masks(masked: bool | None, clients: int, table: Table) -> bool:
    is_possible = can_mask(clients, table.per_site)
    if masked and not is_possible:
        raise RequestError("masked", "secure aggregation needs at least three sites, and excludes results per site")
    return is_possible and masked is not False


def _choose_quorum(table: Table, clients: int) -> int:
    """Return the quorum without secure aggregation."""
    if table.holds_out_rows:
        return min(_QUORUM, clients)
    return clients


def _require_new(folder: Path) -> None:
    if folder.exists():
        raise SettingsError(str(folder), ["already exists; expected a new folder"])


def _write_files(folder: Path, contents: Mapping[str, bytes]) -> list[Path]:
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return [folder / name for name in contents]


def _propose(sites: Sites, request: ModelRequest, scope: Scope) -> Proposal:
    """Return the kind's proposal, with the criteria, the labels, the newest method and the rule for held-out rows."""
    folders = [] if request.reads_images else [Path(file) for file in sites.files if Path(file).is_dir()]
    for folder in filter(has_images, folders):
        raise TaskError(f"{folder}: expected tables, got images: add --images, or move them out of the folder")
    narrow_columns(sites, request, scope)
    proposal = request.propose_from_files(sites, scope)
    if scope.task not in (None, proposal.table.task):
        raise RequestError("task", f"this kind of study reads {proposal.table.target!r} for a {proposal.table.task}")
    table = proposal.table.model_copy(update=choose_methods(proposal.table.model, proposal.table.version))
    if scope.include and not table.uses_sums:
        raise RequestError("include", f"the {table.model} model takes no criteria: choose another, or filter the files")
    requested = with_criteria(table, scope.include or ()).include
    table = table.model_copy(update={"include": table.include | requested})  # a validated model brings its own
    if scope.target is None and not request.names_outcome:
        table = table.model_copy(update={"outcome_required": False})
    labelled = add_labels(table, scope, sites.names)
    return replace(proposal, table=labelled, doubtful={**proposal.doubtful, **describe_changed_units(table, labelled)})


def _check_site(client: str, source: Source, table: Table) -> Checked:
    """Return the counts of a site's file, split as `fedbucket run` will split it."""
    return check(source, table, holdout_key=public_holdout_key(client))


def _describe_copies(checked: Mapping[str, Checked], table: Table) -> dict[str, str]:
    """Return a doubt about an encoder's column if its texts or images repeat, within a site or between sites."""
    within = sum(each.copies for each in checked.values())
    holders = Counter(content for each in checked.values() for content in each.contents)
    between = holders.total() - len(holders)
    if table.encoder is None or not (within or between):
        return {}
    copies = count(within + between, "identical copy", "identical copies")
    doubt = f"has {copies} of other {table.encoder.reads}s, which count as separate rows"
    if between:
        doubt += f" ({between:,} between sites, so one site may train on what another holds out)"
    return {table.encoder.column: f"{doubt}: remove any that are mistakes"}


def _format_federation(
    name: str,
    proposal: Proposal,
    rounds: int,
    examples: dict[str, int],
    protection: str,
    public_keys: Mapping[str, str],
) -> str:
    """Return the federation.toml for clients that declare so many examples. With keys, it has secure aggregation."""
    table = proposal.table
    entries = []
    for client, declared in examples.items():
        key = f'key = "{public_keys[client]}"\n' if public_keys else ""
        entries.append(f'[[client]]\nid = "{client}"\nexamples = {declared}\n{key}')
    return fill(
        _choose_template(table),
        name=name,
        rounds=str(rounds),
        deadline=DEADLINE,
        privacy=protection,
        quorum=str(len(examples) if public_keys else _choose_quorum(table, len(examples))),
        learning_rate=str(_RATES[table.task]),
        table=section(table, proposal.ignored),
        clients="\n".join(entries),
    )


def _choose_template(table: Table) -> str:
    if table.entry.is_report:
        return "table-report.toml"
    if table.entry.uses_all_rows:
        return "table-regression.toml"
    if table.uses_sums:
        return "table-additive.toml"
    return "table.toml"


def _complete_declaration(source: Source, table: Table, accepted: Sequence[str]) -> FileFormat:
    """Return a file's declaration for the columns that are used, accepting the losses in some."""
    columns = {name: own for name, own in source.declared.columns.items() if name in table.columns}
    columns |= {name: source.declared.column(name).model_copy(update={"accept": True}) for name in accepted}
    return source.declared.model_copy(update={"columns": columns})


def declared_examples(file: Path | str, checked: Checked, table: Table, unit: str) -> int:
    """Return how many rows or persons to declare: those to train on, rounded up to tens and to two digits.

    A site without any still answers with sums. It declares all its rows, so that the number does not give it away.
    """
    rows = checked.trained_persons if unit == "person" else checked.trained
    rows = rows or checked.rows * table.uses_sums
    if not rows:
        included = " that meet the inclusion criteria" if table.include else ""
        raise TaskError(f"{file}: expected rows with a value in {table.target!r}{included}, got none to train on")
    step = int("1" + "0" * max(1, len(str(rows)) - 2))
    return -(-rows // step) * step
