"""Draft a study of a benchmark's tables, which are known to be correct."""

from dataclasses import replace
from pathlib import Path

from fedbucket.protocol.errors import RequestError
from fedbucket.studies.create.trial import write_federation
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.formats.sources import Source, read_names
from fedbucket.tables.schema.proposal import SchemaProposal


def write_default_study(path: Path, files: list[Path], scope: Scope, epsilon: float | None) -> SchemaProposal:
    """Write what `new --from` proposes. Confirm every unit, and accept a long tail if `new` stops for one."""
    scope = replace(scope, same_units=read_names(Source.of(files[0], None)))
    try:
        _, proposal = write_federation(path, files, PredictionRequest(), scope, epsilon)
    except RequestError as error:
        if error.field != "link":
            raise
        _, proposal = write_federation(path, files, PredictionRequest(link="log"), scope, epsilon)
    return proposal
