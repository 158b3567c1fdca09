"""A client adapts a global model to its own rows. Nothing is sent, and no budget is charged."""

from dataclasses import dataclass
from pathlib import Path

from fedbucket.client import consent
from fedbucket.client.data import client_source
from fedbucket.client.table_sums import task_mismatch
from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.settings import ClientSettings, FederationSettings
from fedbucket.extras import require_extra
from fedbucket.learners.additive.model import AdditiveModel
from fedbucket.learners.arrays.kind import is_array_task
from fedbucket.learners.built_in import BUILT_IN, task_file
from fedbucket.learners.model_file import read_model_file
from fedbucket.learners.personalization import Personalized, dump_personalized, refuse_other_table_models
from fedbucket.learners.scores import Scores
from fedbucket.learners.table_metrics import score_outputs
from fedbucket.models.table_model import build_model
from fedbucket.tables.columns import read_split
from fedbucket.tables.training_rows import read_training_rows


@dataclass(frozen=True)
class Personalization:
    """A personalised model and its evaluation.

    Attributes:
        file: the model as a safetensors file.
        scores: of "federated" and "personalized" on the client's held-out rows; empty if it has none.
    """

    model: Personalized
    file: bytes
    scores: dict[str, Scores]


def personalize(
    client: ClientSettings, settings: FederationSettings, global_model: bytes, folder: Path, cache: Path
) -> Personalization:
    """Return `global_model` adapted to the client's training rows.

    Args:
        folder: what the task's and the data's paths are relative to.
        cache: a folder for data that lie in a bucket.

    Raises:
        ConsentRefused: the client has no agreement on this federation.
        TaskError: this kind of model cannot be personalised, the task failed, or there are too few rows.
    """
    refuse_other_table_models(settings.table, settings.name)
    task = consent.agreed(client, settings.name).task
    if settings.uses_sums and task not in BUILT_IN:
        raise task_mismatch(settings, f"task = {task!r}")
    if is_array_task(task_file(folder, task)):
        raise TaskError(
            f"{task} is a NumPy task, which cannot be personalised: expected a PyTorch task or a table model. "
            "Load the global model with fedbucket.load(FILE, TASK), and adapt it with your own library"
        )
    source = client_source(folder, client, cache)
    if settings.uses_sums:
        model, scores = _personalize_additive(settings, global_model, source)
    else:
        model, scores = _personalize_task(client, settings, global_model, source, task_file(folder, task), folder)
    schema = settings.table if task in BUILT_IN else None
    return Personalization(model, dump_personalized(model, global_model, client.id, schema), scores)


def _personalize_additive(
    settings: FederationSettings, global_model: bytes, source: str
) -> tuple[Personalized, dict[str, Scores]]:
    from fedbucket.learners.additive.personalization import personalize_additive  # imports SciPy

    file = read_model_file(global_model, settings.name)
    if file is None or file.table != settings.table:
        raise TaskError(f"the global model of {settings.name} does not have the agreed [table]: run `fedbucket verify`")
    build_model(file, settings.name).require_fitted(settings.name)
    federated = AdditiveModel.from_state(file.table, file.state)
    model = personalize_additive(federated, *read_training_rows(source, file.table))
    models = {"federated": federated, "personalized": AdditiveModel.from_state(file.table, model.tensors)}
    if not len(held_out := read_split(source, file.table).held_out):
        return model, {}
    targets = held_out.values[file.table.target]
    return model, {name: score_outputs(each.outputs(held_out.values), targets) for name, each in models.items()}


def _personalize_task(
    client: ClientSettings, settings: FederationSettings, global_model: bytes, source: str, path: Path, folder: Path
) -> tuple[Personalized, dict[str, Scores]]:
    require_extra("client")
    from fedbucket.learners.neural.examples import training_data  # these import torch
    from fedbucket.learners.neural.personalization import find_persons, personalize_module
    from fedbucket.learners.neural.scoring import score
    from fedbucket.learners.neural.task import first, load_task
    from fedbucket.learners.neural.weights import load_into

    task, declared = load_task(path, settings.table), settings.declared(client.id)
    module, training = task.model(0), first(training_data(task, source, folder), declared.examples)
    held_out = task.data(source, "validation", declared.validation_examples)
    model = personalize_module(
        task,
        module,
        global_model,
        training,
        persons=find_persons(task, source, settings.table),
        batch_size=settings.train.batch_size,
        device=client.device,
    )
    if held_out is None or not len(held_out):  # type: ignore[arg-type]
        return model, {}
    personalized = score(task, module, held_out, client.device)
    load_into(module, global_model)
    return model, {"federated": score(task, module, held_out, client.device), "personalized": personalized}
