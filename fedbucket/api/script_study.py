"""`fedbucket.new_from_model`: from a model in memory, create a study that each site trains with its own script."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedbucket.api.connect.pytorch import count_classes, describe_module, takes_tokens
from fedbucket.api.connect.trees import flatten_tree
from fedbucket.api.names import read_names
from fedbucket.extras import wrap_user_errors
from fedbucket.networks.tasks.tensor_roles import group_tied_names, list_statistics
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.cost import warn_of_many_masked_sites
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, check_identifier
from fedbucket.protocol.settings.external import INITIAL_WEIGHTS
from fedbucket.protocol.shell import format_command
from fedbucket.protocol.visible import escape_invisible
from fedbucket.protocol.weights import layout
from fedbucket.studies.create.exact_updates import read_local_epochs
from fedbucket.studies.create.external import (
    ExternalRequest,
    draft_settings,
    write_external_federation,
)
from fedbucket.studies.create.protection import DEFAULT_EPSILON
from fedbucket.studies.propose.script_study_text import list_script_fields, list_script_notices
from fedbucket.studies.propose.trial_text import drop_default_warning
from fedbucket.wording import count


def new_from_model(
    folder: str | Path,
    model: Any,
    clients: Mapping[str, int],
    *,
    epsilon: float | None = DEFAULT_EPSILON,
    rounds: int | None = None,
    local_epochs: int | None = None,
    batch_size: int | None = None,
    proximal: float | None = None,
    optimizer: str | None = None,
    learning_rate: float | None = None,
    clip_norm: float | None = None,
    sampling_probability: float | None = None,
    secure_aggregation: bool | None = None,
    quorum: int | None = None,
    share_metrics: bool = False,
    untrained: Sequence[str] = (),
    loss: Any = None,
    self_tuning: bool | None = None,
    private_score: bool = False,
    scores: Iterable[str] | None = None,
    columns: Iterable[str | int] | None = None,
    classes: Iterable[str | int] | None = None,
    pretrained: bool | str | Sequence[str] | None = None,
) -> Path:
    """Create a study for the sites' own training scripts, and return its federation.toml.

    The settings are those that `simulate` rehearses with the same model, loss and options. A summary and all warnings
    are printed on standard error. Further arguments are the options of the command `fedbucket new`.

    Args:
        folder: a new folder, whose name is the study's.
        model: a PyTorch module, a function that builds one, or nested dicts of arrays. All parties see its weights.
        clients: each site's number of examples.
        epsilon: ε per example, at δ = 1e-5. With None, `round.train` sends updates without noise.
        rounds: by default 100, or 20 with `local_epochs`.
        local_epochs: with `epsilon=None`, train by FedAvg with this many epochs per round, instead of one step.
        batch_size, proximal: with `local_epochs`, the examples per step (32), and FedProx's μ (0).
        optimizer: with `local_epochs`, "adamw" (the default), or "sgd" for textbook FedAvg: the plain mean of plain SGD
            steps, at the constant `learning_rate` that you pass.
        learning_rate: the first rate of the coordinator's optimizer or, with `local_epochs`, of the sites'. By default,
            it is smaller for pretrained weights.
        clip_norm: a fixed bound on an example's gradient. By default, the study tunes it, and the learning rates.
        loss: the sites' loss. It changes no setting, but chooses the warnings and a regression's extra rounds.
        self_tuning: False fixes the clip norm and the rate. By default, it is on from 20 rounds, without `clip_norm`.
        private_score: let the last four rounds score the final model privately, on the `held_out` of `Round.train`.
        scores: the names of your own private scores, instead of accuracy or AUC. A dict of their functions serves too.
        columns: the names of the inputs, in the model's order. Sites select a data frame's columns by them.
        classes: the names of the classes, in the order of their labels. All parties see both lists, without noise.
        pretrained: True, False, or the names of the pretrained tensors or layers. By default, their values decide.

    Raises:
        FedbucketError: the folder exists, a setting is invalid, or the model cannot be trained privately.

    Example:
        fedbucket.new_from_model("digits", model, {"north": 600, "south": 500, "west": 400}, loss=loss, epsilon=4)
    """
    folder = Path(folder)
    if not isinstance(clients, Mapping) or not clients:
        raise SettingsError("clients", ['expected each site\'s number of examples, such as {"north": 600}'])
    request = ExternalRequest(
        weights=b"",  # `write_script_study` fills them in
        examples=clients,
        epsilon=epsilon,
        masked=secure_aggregation,
        rounds=rounds,
        local_epochs=read_local_epochs(epsilon, local_epochs, batch_size, proximal, optimizer),
        learning_rate=learning_rate,
        clip_norm=clip_norm,
        sampling_probability=sampling_probability,
        quorum=quorum,
        self_tuning=self_tuning,
        private_score=private_score,
        scores=_list_score_names(scores),
        share_metrics=share_metrics,
        untrained=[untrained] if isinstance(untrained, str) else list(untrained),
        columns=read_names("columns", columns),
        class_names=read_names("classes", classes),
        pretrained=pretrained,
    )
    with wrap_user_errors():
        settings, notices = write_script_study(folder, request, model, loss)
    _print_summary(folder, settings, notices, model)
    return folder / "federation.toml"


def _list_score_names(scores: Any) -> list[str]:
    if scores is None:
        return []
    names = list(scores) if isinstance(scores, Iterable) and not isinstance(scores, str) else [scores]
    if not all(isinstance(name, str) for name in names):
        raise SettingsError("scores", ['expected names, such as ["dice"]. Each site passes the functions to train()'])
    return names


def write_script_study(
    folder: Path, request: ExternalRequest, model: Any, loss: Any
) -> tuple[FederationSettings, list[Notice]]:
    """Write the study of a model in memory, for a real run or a rehearsal. Return its settings and its warnings."""
    for name in (folder.name, *request.examples):
        check_identifier(str(name))
    classes = count_classes(model, loss) if callable(model) else None
    request = _add_model(replace(request, unit="example", classes=classes), model, loss, folder.name)
    settings = write_external_federation(folder, request)
    weights = layout.load((folder / INITIAL_WEIGHTS).read_bytes())
    return settings, list_script_notices(settings, weights, classes) + warn_of_many_masked_sites(settings)


def _print_summary(folder: Path, settings: FederationSettings, notices: Sequence[Notice], model: Any) -> None:
    weights = layout.load((folder / INITIAL_WEIGHTS).read_bytes())
    lines = [f"Created {settings.name}: {count(settings.rounds, 'round')} of your own training"]
    fields = list_script_fields(folder, settings, weights, quorum_option="quorum=", score_option="private_score=True")
    if takes_tokens(model):
        fields.pop("Inputs", None)
    for heading, text in fields.items():
        lines.append(f"  {heading:<8} {text}")
    lines += [notice.line for notice in drop_default_warning(settings, notices)]
    file = str(folder / "federation.toml")
    lines += format_command("next, on this machine: ", ["fedbucket", "emulate", file])
    lines += format_command(
        "or in a consortium:    ", ["fedbucket", "start", file, "--parent", "URL", "--purpose", "TEXT"]
    )
    for line in lines:
        print(escape_invisible(line), file=sys.stderr)


def _add_model(request: ExternalRequest, model: Any, loss: Any, name: str) -> ExternalRequest:
    """Return the request with the model's weights and, for a PyTorch module, its untrained and tied tensors."""
    if request.sends_exact_updates and not callable(model):
        remedy = "For other frameworks, send finished weights: `fedbucket new --weights FILE --no-privacy`"
        raise SettingsError("epsilon", [f"None needs a PyTorch model, which round.train() trains. {remedy}"])
    if request.sends_exact_updates and request.untrained:
        raise SettingsError("untrained", ["applies only with an ε: freeze weights with requires_grad_(False) instead"])
    if not callable(model):  # nested dicts of arrays; a PyTorch module is callable
        return replace(request, weights=layout.dump(flatten_tree(model), {}))  # {}: no metadata
    # The initial weights depend on the settings: under DP, batch normalisation is converted.
    initial = describe_module(model, draft_settings(name, request), loss)
    # Batch statistics are recognised by their names, so only the other untrained tensors must be declared.
    undetected = set(initial.untrained) - list_statistics(initial.untrained)
    untrained = [*request.untrained, *sorted(undetected)]
    return replace(request, weights=initial.content, untrained=untrained, tied=group_tied_names(initial.tied))
