"""`fedbucket.simulate`: rehearse a study of a PyTorch model in one call."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedbucket.api.connect.pytorch import list_autocast_warnings
from fedbucket.api.names import read_names
from fedbucket.api.run import Run, require_learning
from fedbucket.api.script_study import write_script_study
from fedbucket.api.simulation.pytorch import (
    apply_names_by_site,
    arrange_rehearsal,
    check_privately,
    choose_device,
    compare_sites,
    keeping_generators,
    list_example_warnings,
    name_scores,
    skipping_repeated_warnings,
)
from fedbucket.api.simulation.rehearsed import RehearsedRun
from fedbucket.api.study import warn_of
from fedbucket.extras import require_extra, wrap_user_errors
from fedbucket.files import private_scratch
from fedbucket.learners.kind import Functions
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.studies.create.exact_updates import read_local_epochs
from fedbucket.studies.create.external import ExternalRequest, draft_settings
from fedbucket.studies.create.protection import DEFAULT_EPSILON

_NAME = "rehearsal"
_NO_TEST_SET = Notice("data-remark", "To measure the model and to compare it, pass examples of no site as `test=`.")


def simulate(
    model: Any,
    data: Any,
    loss: Callable[[Any, Any], Any] | None = None,
    *,
    test: Any = None,
    epsilon: float | None = DEFAULT_EPSILON,
    sites: int | None = None,
    rounds: int | None = None,
    local_epochs: int | None = None,
    batch_size: int | None = None,
    proximal: float | None = None,
    optimizer: str | None = None,
    learning_rate: float | None = None,
    clip_norm: float | None = None,
    sampling_probability: float | None = None,
    self_tuning: bool | None = None,
    collate: Callable[[list[Any]], Any] | None = None,
    metrics: Callable[[Any, Any], Mapping[str, float]] | None = None,
    private_score: bool = False,
    scores: Any = None,
    baselines: bool = True,
    quiet: bool = False,
    out: str | Path | None = None,
    columns: Iterable[str | int] | None = None,
    classes: Iterable[str | int] | None = None,
    micro_batch: int | None = None,
    pretrained: bool | str | Sequence[str] | None = None,
) -> Run:
    """Train a PyTorch model at several sites on this machine, and compare it with local-only and pooled training.

    The run has the settings of `new_from_model`, and real noise and secure aggregation. No real budget is charged.

    If persons have several rows, such as visits or slices, make one example of each person and join them in `collate`,
    also without noise. Otherwise the baselines and personalising overfit, and intervals are too narrow.

    Args:
        model: a module, which stays unchanged, or a function that builds one. The sites train on its device.
        data: a dict with each site's data set, in any form that `Round.train` takes; or one data set, with `sites`.
        loss: loss(output, target); None for cross entropy.
        test: the examples on which the models are compared: one data set, or a dict with each site's own. A dict
            also scores the model that each site would get from `personalize`.
        epsilon: ε per example, at δ = 1e-5. None trains without noise and clipping.
        sites: the number of sites among which to divide one data set at random.
        rounds: the number of rounds; by default 100, or 20 with `local_epochs`.
        local_epochs: with `epsilon=None`, train by FedAvg with this many epochs per round, instead of one step.
        batch_size, proximal: with `local_epochs`, the examples per step (32), and FedProx's μ (0).
        optimizer: with `local_epochs`, "adamw" (the default), or "sgd" for textbook FedAvg: the plain mean of plain SGD
            steps, at the constant `learning_rate` that you pass.
        learning_rate: the first rate of the coordinator's optimizer or, with `local_epochs`, of the sites'. By default,
            it is smaller for pretrained weights.
        clip_norm: a fixed bound on an example's gradient. By default, the study tunes it, and the learning rates.
        sampling_probability: the share of a site's examples in each private round. Less saves time, and raises ε if
            secure aggregation fails. By default it is 1, and can be less from 10,000 examples on.
        self_tuning: False fixes the clip norm and the rate. By default, it is on from 20 rounds, without `clip_norm`.
        collate: makes a batch from a list of examples.
        metrics: metrics(output, target), which returns further measures of the test set by name. For masks, the first
            decides the comparison. If outputs differ in shape, it is called on each shape, and averaged by examples.
        private_score: also score the final model privately on `test`, as the real study would. One common test set is
            divided among the sites, up to their numbers of training examples.
        scores: with `private_score`, your own scores as functions by name: score(output, target) returns a number from
            0 to 1 for a batch of one example.
        baselines: False skips the local-only, personalised and pooled models.
        quiet: print only warnings.
        out: a folder that keeps the run and its report, and replaces an earlier rehearsal there.
        columns: the names of the inputs, in the model's order, by which a data frame's columns are selected. A missing
            column is refused.
        classes: the names of the classes, in the order of their labels.
        micro_batch: how many examples a site computes at once, as in its client.toml. A smaller number saves memory.
        pretrained: True, False, or the names of the pretrained tensors or layers. By default, their values decide.

    Returns:
        A `Run`. `run.model()` is the trained module, `run.result` has the comparison and the warnings, and
        `run.metrics` has every measured value. `run.export("report.html")` writes the report. Earlier rounds' weights
        and the receipts are kept only with `out`.

    Raises:
        FedbucketError: an argument is invalid, the model cannot be trained privately, or nothing was learned.

    Example:
        trained = fedbucket.simulate(model, {"north": north, "south": south, "west": west}, loss, test=test).model()
    """
    with wrap_user_errors("local"):
        require_extra("local")
        from fedbucket.api.simulation.rehearsal import keep_rehearsal, rehearse, require_replaceable

    mode_warnings = list_autocast_warnings("simulate()")
    with wrap_user_errors(), private_scratch() as scratch, keeping_generators(), skipping_repeated_warnings():
        if out is not None:
            require_replaceable(Path(out))
        if private_score and test is None:
            raise RequestError("private_score", "needs held-out examples: pass them as `test=`")
        columns = read_names("columns", columns)
        classes = read_names("classes", classes)
        device, device_warnings = choose_device(model, is_private=epsilon is not None)
        mode_warnings += device_warnings
        warn_of(mode_warnings)
        reading = {"is_private": epsilon is not None, "model": model, "collate": collate}
        data, data_warnings = apply_names_by_site(data, columns, classes, "data", **reading)
        test, test_warnings = apply_names_by_site(test, columns, classes, "test", **reading)
        sizes, functions = arrange_rehearsal(
            model, data, test, sites, device, loss=loss, collate=collate, metrics=metrics, scores=scores
        )
        request = ExternalRequest(
            b"",
            sizes,
            epsilon,
            rounds=rounds,
            local_epochs=read_local_epochs(epsilon, local_epochs, batch_size, proximal, optimizer),
            clip_norm=clip_norm,
            learning_rate=learning_rate,
            sampling_probability=sampling_probability,
            self_tuning=self_tuning,
            private_score=private_score,
            scores=name_scores(functions, site=next(iter(sizes)), device=device),
            columns=columns,
            class_names=classes,
            pretrained=pretrained,
        )
        notices = _write_study(scratch / _NAME, request, model, functions, device) + mode_warnings
        _set_for_all_sites(scratch / _NAME, f'device = "{device}"')
        _limit_micro_batch(scratch / _NAME, micro_batch)
        data_warnings += test_warnings
        if sites is None:
            data_warnings += compare_sites(functions, dict(zip(sizes, data.values(), strict=True)), classes, device)
        if epsilon is not None:
            data_warnings += list_example_warnings(data)
        warn_of(data_warnings)
        notices += data_warnings
        if test is None:
            notices.append(_NO_TEST_SET)
        folder = scratch / "run"
        options = {"has_test": test is not None, "baselines": baselines, "keeps_buckets": out is not None}
        rehearse(
            scratch / _NAME / "federation.toml", folder, functions, notices, None if quiet else sys.stderr, **options
        )
        if out is not None:
            keep_rehearsal(folder, Path(out))
        run = RehearsedRun(Path(out or folder).resolve(), functions["model"], is_kept=out is not None)
    _announce(run, notices, quiet)
    return run


def _limit_micro_batch(folder: Path, micro_batch: object) -> None:
    if micro_batch is None:
        return
    if isinstance(micro_batch, bool) or not isinstance(micro_batch, int) or micro_batch < 1:
        raise RequestError("micro_batch", f"expected a positive integer, got {micro_batch!r}")
    _set_for_all_sites(folder, f"micro_batch = {micro_batch}")


def _set_for_all_sites(folder: Path, setting: str) -> None:
    for file in (folder / "clients").glob("*.toml"):
        settings = file.read_text(encoding="utf-8")
        file.write_text(f"{setting}\n{settings}", encoding="utf-8")


def _write_study(folder: Path, request: ExternalRequest, model: Any, functions: Functions, device: str) -> list[Notice]:
    """Write the study, and issue and return its warnings."""
    takes_exact_steps = request.epsilon is None and request.local_epochs is None
    if takes_exact_steps:  # masks would change no result, and have no room for the gradients of unscaled data
        request = replace(request, masked=False)
    _, notices = write_script_study(folder, request, model, functions.get("loss"))
    if takes_exact_steps:  # the loss still sees single examples, so class weights would cancel in silence
        private_request = replace(request, epsilon=DEFAULT_EPSILON, unit="example", sampling_probability=1.0)
        check_privately(functions, draft_settings(_NAME, private_request), device)
    warn_of(notices)
    return notices


def _announce(run: RehearsedRun, earlier_notices: list[Notice], quiet: bool) -> None:
    require_learning(run)
    if not quiet:
        print("\n".join(run.describe()), file=sys.stderr)
    new_notices = [notice for notice in run.result.notices if notice not in earlier_notices]
    warn_of(notice for notice in new_notices if notice.code != "data-doubt")  # the sites' checks have logged those
