"""Global model 0 of a PyTorch task: from its seed, from a weight file or from a PEFT adapter."""

import logging
from pathlib import Path

from fedbucket.learners.neural.local_training import initial_model
from fedbucket.learners.neural.peft.peft_adapters import is_personalized, load_adapter
from fedbucket.learners.neural.task import Task
from fedbucket.learners.tasks.initial_weights import find_adapter, given_weights, refuse_other_base
from fedbucket.learners.tasks.normalisation import count_treatments, describe_treatments
from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


def first_model_of(task: Task, settings: FederationSettings, given: Path | None = None) -> bytes:
    """Return global model 0; raises TaskError if `given` has the weights of another model."""
    model = _build_first_model(task, settings, given)
    treatments = count_treatments(layout.layout_of(model).tensors, keeps_statistics=settings.guarantee is not None)
    if treatments:
        advice = ""
        if "group" in treatments:
            advice = " Load the result with fedbucket.load, which converts the model."
        log.warning("note: %s%s", describe_treatments(treatments), advice)
    return model


def _build_first_model(task: Task, settings: FederationSettings, given: Path | None) -> bytes:
    if given is None:
        return initial_model(task, settings)
    adapter = find_adapter(given)
    if adapter is not None:
        model = initial_model(task, settings, load=lambda module: load_adapter(task, module, adapter))
        if settings.guarantee is not None and is_personalized(adapter):
            raise InvalidTensorFile(
                f"{adapter}: is a personalised model, which is not covered by differential privacy, and all parties "
                "can read model 0: start from the global model"
            )
        return model
    model = initial_model(task, settings, given_weights(given))
    refuse_other_base(given, model)
    return model
