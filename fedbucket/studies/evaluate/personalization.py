"""A client adapts a global model to its own rows. Nothing is sent, and no budget is charged."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.comparisons.personalization.personalized import Personalized, dump_personalized
from fedbucket.files import replacing
from fedbucket.learners.kinds import kind_named, kind_of
from fedbucket.learners.results.comparison import BEST_ALONE
from fedbucket.learners.results.made_up import require_real_study
from fedbucket.learners.results.scores import Scores
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import keys
from fedbucket.protocol.errors import FedbucketError, InvalidTensorFile, NotFound, SettingsError, TaskError
from fedbucket.protocol.model_file import PERSONALIZED
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.settings.retired import require_current_split
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.lookup import require_newest_model
from fedbucket.studies.evaluate.own_study import open_evaluator
from fedbucket.wording import percent


@dataclass(frozen=True)
class Personalization:
    """A personalised model and its evaluation.

    Attributes:
        file: the model as a safetensors file.
        scores: the held-out scores of "federated", "personalized" and, for a table, "best_alone". It is empty if the
            site has no held-out rows.
        refitted: the model after a second fit that includes the held-out rows, if any. `file` then holds this model.
        sampled_share: the share of the site's rows that the model was fitted on. It is below 1 for a large table.
        data_notices: the warnings about the site's examples.
    """

    model: Personalized
    file: bytes
    scores: dict[str, Scores]
    refitted: Personalized | None = None
    sampled_share: float = 1.0
    data_notices: tuple[Notice, ...] = ()

    @property
    def notices(self) -> list[Notice]:
        """The warnings about the fit."""
        if self.sampled_share == 1:
            return list(self.data_notices)
        sentence = f"The table is large, so the model was personalised on a sample of {percent(self.sampled_share)}."
        detail = (
            "Your local-only models used the same sample, and could be better if fitted on all rows. "
            "Scores use every held-out row."
        )
        return [Notice("sampled-baselines", sentence, detail), *self.data_notices]

    @property
    def refit_note(self) -> str:
        """How the file differs from the evaluated model; empty if it does not."""
        if self.refitted is None:
            return ""
        rows = "rows" if self.sampled_share == 1 else "sampled rows"
        # `strength` is a phrase that says how far the model was adapted.
        return f"The saved model was then fitted again on all {self.refitted.rows:,} {rows}: {self.refitted.strength}."

    def save(self, path: Path) -> None:
        """Write the file, readable only by the user."""
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path, is_private=True) as draft:
            draft.write_bytes(self.file)


def personalize(
    client: ClientSettings,
    settings: FederationSettings,
    global_model: bytes,
    folder: Path,
    cache: Path,
    holdout_key: bytes | None = None,
) -> Personalization:
    """Return `global_model` adapted to the client's training rows.

    Args:
        folder: the base of the task's and the data's relative paths.
        cache: a folder for data that are downloaded from a bucket.
        holdout_key: the key that selects the held-out rows; None for the study's key.

    Raises:
        ConsentRefused: the client has no agreement on this federation.
        TaskError: this kind of model cannot be personalised, the task failed, or there are too few rows.
    """
    require_personalizable(settings)
    require_current_split(settings)
    evaluator = open_evaluator(settings, SiteAccess(client, folder, cache, holdout_key=holdout_key))
    personalized, runnable_model = evaluator.personalize(global_model)
    personalized_scores = evaluator.score(runnable_model)
    notices = tuple(evaluator.list_similarity_notices())
    if not personalized_scores:  # there are no held-out rows
        file = dump_personalized(personalized, global_model, client.id, evaluator.site.schema)
        return Personalization(
            personalized, file, scores={}, sampled_share=evaluator.sampled_share, data_notices=notices
        )

    refitted = evaluator.refit_personalized(global_model)
    file = dump_personalized(refitted or personalized, global_model, client.id, evaluator.site.schema)
    scores = _compare_models(evaluator, global_model, personalized_scores)
    return Personalization(personalized, file, scores, refitted, evaluator.sampled_share, notices)


def _compare_models(evaluator: Evaluator[Any], global_model: bytes, personalized_scores: Scores) -> dict[str, Scores]:
    """Return the held-out scores of the global model, the personalised one and the best local-only one."""
    federated_scores = evaluator.score(evaluator.open_model(global_model))
    if not federated_scores:
        return {}
    scores = {"federated": federated_scores, "personalized": personalized_scores}
    local_models = evaluator.find_own_models()
    if local_models:
        # `better` is the additive model or the boosted trees, whichever won a cross-validation.
        local_scores = evaluator.score_predictor(local_models.better)
        if local_scores is not None:
            scores[BEST_ALONE] = local_scores
    return scores


def require_personalizable(settings: FederationSettings) -> None:
    """Raise TaskError if the federation's table model cannot be personalised."""
    if settings.table is None or kind_of(settings).can_personalize:
        return
    supported_models = ", ".join(name for name in MODELS if kind_named(name).can_personalize)
    raise TaskError(
        f'{settings.name} has table.model = "{settings.table.model}", which cannot be personalised: expected a '
        f"PyTorch task or one of {supported_models}"
    )


def read_newest_model(client: ClientSettings, store: Store, name: str) -> tuple[FederationSettings, bytes]:
    """Return a federation's settings and newest global model; raises FedbucketError unless the client can adapt it."""
    settings = read_settings(store, name)
    require_personalizable(settings)
    newest = require_newest_model(store, name)
    require_usable(client, settings, kind_of(settings).is_fitted(store, newest))
    return settings, store.read(str(keys.Model(name, newest)), limit=ANY_SIZE)


def require_usable(client: ClientSettings, settings: FederationSettings, has_learned: bool) -> None:
    """Raise FedbucketError unless the client is on the roster, and there is a trained model."""
    if client.id not in settings.roster:
        raise SettingsError(client.id, [f"expected a site of {settings.name}: {', '.join(settings.roster)}"])
    require_real_study(settings)
    if not has_learned:
        raise NotFound(f"{settings.name} has no trained model yet: `fedbucket status` shows its progress")


def locate_model(folder: Path, federation: str, client: str) -> Path:
    """Return the default path of a personalised model, given the folder of the client's settings."""
    return folder / "models" / federation / f"personalized-{client}.safetensors"


def check_output_path(out: Path, remedy: str) -> None:
    """Raise FedbucketError unless `out` is new or an earlier personalised model."""
    if not out.exists():
        return
    with suppress(InvalidTensorFile):
        if out.is_file() and PERSONALIZED in layout.layout_of(out.read_bytes()).metadata:
            return
    raise FedbucketError(f"{out} exists and is not a personalised model: {remedy}")
