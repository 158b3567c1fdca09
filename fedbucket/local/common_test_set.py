"""Open and check the common test set that local.toml names for a local run.

As for a site's table, a `[file]` section declares how the file is written.
"""

from pathlib import PurePath

from fedbucket.client.data import data_source
from fedbucket.local.run_reading import find_run_reading
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FileFormat, Table
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.runs.downloads import lease_downloads
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.flaws import refuse_flaws
from fedbucket.tables.detect.file_section import format_declaration
from fedbucket.tables.formats.sources import Source, with_fixed_codes
from fedbucket.tables.formats.workbooks import STATISTICAL
from fedbucket.tables.rows.respelling import with_twin_levels


def open_test_source(federation: FederationFolder, run: RunFolder) -> str | None:
    """Return the source of the test set with its `[file]` declaration; None if local.toml names none."""
    local = federation.local
    if local.test is None:
        return None
    download_folder = lease_downloads(run)
    source = data_source(federation.path, local.test, download_folder)
    has_fixed_sites = any(client.file and client.file.fixed_codes for client in federation.clients.values())
    reads_codes = has_fixed_sites or not federation.settings.uses_dp
    declared = (local.file or FileFormat()).model_copy(update={"reading_version": find_run_reading(federation, run)})
    if federation.settings.table is not None and not federation.settings.uses_dp:
        declared = with_twin_levels(declared, federation.settings.table)
    if reads_codes and PurePath(local.test).suffix.lower() in STATISTICAL:  # read it as the sites' files are read
        return with_fixed_codes(Source.of(source, declared))
    if local.file or declared != FileFormat():
        return Source.of(source, declared)
    return source


def require_readable_test_set(federation: FederationFolder, run: RunFolder, table: Table) -> None:
    """Raise TaskError if the test set would be misread. The message suggests lines to add to local.toml."""
    where = federation.path / "local.toml"
    source = open_test_source(federation, run)
    if source is None:
        return
    try:
        fitness = assess(source, table.model_copy(update={"person": None}))  # a test file needs no person column
        refuse_flaws(flaw.replace("client.toml", "local.toml") for flaw in fitness.flaws)
    except TaskError as error:
        raise TaskError(escape_invisible(f"{where}, test: {error}")) from error
    if not fitness.problems:
        return
    lines = [f"{where}, test: {source} would be misread. Declare how it is written in local.toml:"]
    # Leave out the advice to fix client.toml, which does not declare the test set.
    lines += [f"  {problem}" for problem in fitness.problems if "client.toml" not in problem]
    if fitness.proposed is not None:
        lines += ["", format_declaration(fitness.proposed)]
    raise TaskError(escape_invisible("\n".join(lines)))
