"""A client's own evaluation of the global model on its held-out rows. Nothing is sent."""

from pathlib import Path

from fedbucket.client import consent
from fedbucket.client.comparisons import read_own_warnings
from fedbucket.comparisons.site_calibration import warn_of_miscalibration
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.baseline_checks import describe_failure, name_local_models, warn_of_failure
from fedbucket.learners.results.made_up import require_real_study
from fedbucket.learners.results.scores import ClientEvaluation, Scores, warn_of_shape_groups
from fedbucket.learners.results.stored_notices import read_notices
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound, SettingsError, TaskError
from fedbucket.protocol.public import newest_model, read_settings
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.settings.retired import require_current_split
from fedbucket.protocol.stores import ANY_SIZE, Store, exists
from fedbucket.studies.evaluate.own_study import open_evaluator
from fedbucket.table_models.sums.scale import warn_of_samples


def can_evaluate(settings: FederationSettings) -> bool:
    """Return whether a federation produces a model that makes a prediction for each row."""
    has_only_curves = settings.table is not None and settings.table.has_only_curves
    return kind_of(settings).has_model and not has_only_curves


def _find_initial_model(parent: Store, settings: FederationSettings) -> bytes | None:
    key = str(keys.Model(settings.name, 0))
    if settings.uses_sums or not exists(parent, key):
        return None
    return parent.read(key, limit=ANY_SIZE)


def evaluate_global_model(
    client: ClientSettings, federation: str, parent: Store, folder: Path, cache: Path
) -> ClientEvaluation:
    """Return the scores of the newest global model, of a local-only model and of the constant prediction.

    If the study holds out no rows, only the global model is scored, on the rows that it was fitted on.

    Args:
        folder: the base of the task's and the data's relative paths.
        cache: a folder for data that are downloaded from a bucket.

    Raises:
        ConsentRefused: the client did not agree to this federation.
        SettingsError: the study gives no model that scores rows.
        NotFound: the global model has not been fitted yet.
        TaskError: the task failed, or the client has no held-out rows.
    """
    settings = read_settings(parent, federation)
    kind = kind_of(settings)
    if not can_evaluate(settings):
        raise SettingsError(
            federation, ["this study fits no model that scores rows: `fedbucket report` shows its results"]
        )
    require_real_study(settings)
    require_current_split(settings)
    consent.check(client, federation, settings)
    newest_round = newest_model(parent, federation)  # 0 for the initial model, and None before that
    if not newest_round or not kind.is_fitted(parent, newest_round):
        raise NotFound(f"{federation} in {parent.url}: no round has fitted the model yet, so nothing was learned")

    evaluator = open_evaluator(settings, SiteAccess(client, folder, cache))
    model = evaluator.open_model(parent.read(str(keys.Model(federation, newest_round)), limit=ANY_SIZE))
    is_fitted_on_all_rows = settings.uses_sums and settings.table is not None and not settings.table.holds_out_rows
    if is_fitted_on_all_rows:
        in_sample = evaluator.score_own_rows(model)
        if in_sample is None:
            raise TaskError(f"{client.data}: expected complete rows (for survival, with an event) to score, got none")
        study_notices = read_notices(kind.read_results(parent, newest_round))
        return ClientEvaluation(
            federation=federation,
            round=newest_round,
            federated=in_sample,
            alone=None,
            constant=None,
            held_out=False,
            notices=tuple(notice for notice in study_notices if notice.code == "miscalibrated"),
        )

    federated_scores = evaluator.score(model)  # None without held-out rows
    calibration_by_site = {client.id: evaluator.check_calibration(model)}
    notices = warn_of_miscalibration(calibration_by_site, kind.calibration_remedy, with_figures=True)
    if not settings.uses_sums:
        is_running = not exists(parent, str(keys.Finished(federation)))
        notices += read_own_warnings(client, federation, is_running=is_running)
    local_scores = None
    if federated_scores:
        local_model, _ = evaluator.fit_rival(_find_initial_model(parent, settings))
        if local_model is not None:
            local_scores = evaluator.score(local_model)
    if federated_scores is None or local_scores is None:
        raise TaskError(
            f"{client.data}: expected training rows and held-out rows, which the evaluation needs. A task returns them "
            "for the split 'validation'; for a table, run `fedbucket check` on your client.toml"
        )
    notices += warn_of_shape_groups([federated_scores])
    notices += evaluator.list_similarity_notices()
    constant_scores = evaluator.score_constant()
    failure = None if settings.uses_sums else describe_failure(local_scores, federated_scores, constant_scores)
    if failure is not None:
        notices.append(warn_of_failure(name_local_models([client.id]), failure))
        local_scores = Scores(rows=local_scores.rows, metrics={})
    table_models = evaluator.find_own_models()  # local-only trees and additive model; None without a large enough table
    return ClientEvaluation(
        federation=federation,
        round=newest_round,
        federated=federated_scores,
        alone=local_scores,
        alone_boosting=evaluator.score_predictor(table_models.boosting) if table_models else None,
        best_alone=evaluator.score_predictor(table_models.better) if table_models else None,
        constant=constant_scores,
        # If the local-only models were fitted on a sample of the rows, warn of that too.
        notices=(*notices, *warn_of_samples({client.id: evaluator.sampled_share})),
    )
