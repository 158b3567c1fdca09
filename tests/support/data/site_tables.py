"""Draft a study from made-up columns, and check further tables against it."""

import pandas as pd

from fedbucket.studies.propose.preparation import FromFiles, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.table_models.proposals.request import Scope


def write_columns(path, columns):
    pd.DataFrame(columns).to_csv(path, index=False)
    return path


def draft_study(folder, sites, analysis=None, **scope):
    """Return what `new` prepares for the sites' columns. Their files are site0.csv, site1.csv, … in `folder`."""
    files = [write_columns(folder / f"site{index}.csv", columns) for index, columns in enumerate(sites)]
    return prepare_study(FromFiles(folder / "study", files), StudyRequest(analysis=analysis, scope=Scope(**scope)))


def join_notices(notices):
    return "\n".join(map(str, notices))
