"""The guide to language models runs with a tiny GPT-2, which is judged by its loss and needs little memory."""

import math
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import sleep
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.learners.results.scores import Scores
from fedbucket.local.setbacks import warn_of_setbacks
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath
from fedbucket.networks.pytorch.per_example.path_choice import PathChooser, copy_trained
from fedbucket.protocol.errors import RequestError, TaskError
from tests.support.checkout import ROOT
from tests.support.federations.connected import Federation, poll, run_successfully
from tests.support.settings import federation_settings

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
peft = pytest.importorskip("peft", reason="peft is not installed")
tokenizers = pytest.importorskip("tokenizers", reason="transformers is not installed")

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]

GUIDE = (ROOT / "docs/how-to/language-models.md").read_text(encoding="utf-8")
PREPARE, REHEARSE, CREATE, TRAIN, KEEP_TRAINER = re.findall(r"^```python\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
WORDS = ["end", *(f"w{number}" for number in range(20))]
TEXTS = [" ".join(WORDS[1 + start % 8 :][:6]) for start in range(32)]


@pytest.fixture
def guide(tmp_path, monkeypatch):
    """The names that the guide's first block defines, for a tiny base model in the working folder."""
    monkeypatch.chdir(tmp_path)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: WORDS.index(word) for word in WORDS}, "end"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end").save_pretrained("base")
    sizes = {"n_embd": 32, "n_layer": 1, "n_head": 2, "n_positions": 32, "initializer_range": 0.2}
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=len(WORDS), bos_token_id=0, eos_token_id=0, **sizes)
    transformers.GPT2LMHeadModel(config).save_pretrained("base")
    names = {"texts": {"north": TEXTS, "south": TEXTS}, "test_texts": TEXTS[:8]}
    exec(PREPARE.replace("distilbert/distilgpt2", "base"), names)
    return names


@torch.no_grad()
def measure_loss(model, examples):
    return float(model.eval()(**torch.utils.data.default_collate(examples)).loss)


def run_site(code, names, federation):
    """Run a site's block while the coordinator closes the rounds."""
    with ThreadPoolExecutor() as pool:
        site = pool.submit(exec, code.replace('"client.toml"', repr(str(federation.file()))), names)
        while not site.done():
            federation.sweep()
            sleep(0.05)
    site.result()


def test_a_rehearsal_is_judged_by_its_loss(guide, capsys):
    exec(REHEARSE.replace("test=test,", "test=test, rounds=3, baselines=False,"), guide)
    loss = measure_loss(guide["run"].model(), guide["test"])
    assert loss < measure_loss(guide["model"], guide["test"]) - 0.05
    metrics = guide["run"].summary["metrics"]
    assert metrics["federated"]["perplexity"] == pytest.approx(math.exp(loss), rel=1e-3)
    assert not metrics.get("constant")
    assert "the federated model's loss was" in str(guide["run"].result.answer)
    printed = "".join(capsys.readouterr())
    assert printed.index("Loss") < printed.index("perplexity") < printed.index("accuracy")


@pytest.mark.parametrize("privacy", [{"epsilon": None, "local_epochs": 1}, {"epsilon": 4}], ids=["exact", "private"])
def test_a_site_saves_the_adapter(guide, tmp_path, privacy, capsys):
    examples = [guide["encode"](text) for text in TEXTS]
    guide |= {"sites": {"north": examples}, "examples": examples, "privacy": privacy | {"rounds": 2}}
    exec(CREATE.replace('"notes"', '"loop"'), guide)
    assert "Standardize" not in capsys.readouterr().out
    before = measure_loss(guide["model"], examples)
    run_site(TRAIN, guide, Federation(tmp_path))
    saved = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained("base"), "adapter")
    assert measure_loss(saved, examples) == pytest.approx(measure_loss(guide["model"], examples))
    assert measure_loss(saved, examples) != pytest.approx(before, rel=1e-6)


def test_a_trainer_submits_a_model_with_tied_embeddings(guide, tmp_path):
    run_successfully(
        "new", "loop", "--weights", "base/model.safetensors", "--client", "north=32", "--rounds", 2, "--no-privacy"
    )
    model = transformers.AutoModelForCausalLM.from_pretrained("base")
    examples = [guide["encode"](text) for text in TEXTS]
    before = measure_loss(model, examples)
    options = {"learning_rate": 0.01, "num_train_epochs": 1, "save_strategy": "no", "report_to": [], "use_cpu": True}
    arguments = transformers.TrainingArguments("trainer", **options)
    names = {"model": model, "examples": examples, "arguments": arguments, "Trainer": transformers.Trainer}
    federation = Federation(tmp_path)
    run_site(KEEP_TRAINER, guide | names, federation)
    assert measure_loss(model, examples) < before - 0.5
    measures = federation.connect().evaluate(model, examples)
    assert measures["loss"] == pytest.approx(measure_loss(model, examples), rel=1e-4)


@pytest.mark.parametrize(("perplexity", "warnings"), [(20.0, 0), (40.0, 1)])
def test_a_setback_is_judged_by_the_perplexity(perplexity, warnings):
    final = Scores(rows=1000, metrics={"accuracy": 0.1, "loss": math.log(perplexity), "perplexity": perplexity})
    comparison = SimpleNamespace(federated={"": final}, constant={}, initial={}, pooled={})
    rounds = [{"round": 0, "metrics": {"accuracy": 0.3, "loss": math.log(25), "perplexity": 25.0}}]
    assert len(list(warn_of_setbacks(comparison, rounds, federation_settings()))) == warnings


def test_a_fedavg_study_names_the_way_to_keep_a_trainer(tmp_path):
    model = nn.Linear(2, 2)
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 8}, epsilon=None, local_epochs=1)
    with pytest.raises(TaskError, match="fedbucket new --weights"):
        poll(Federation(tmp_path).connect()).submit(model.state_dict())


@pytest.mark.parametrize(("tokens", "is_vectorised"), [(4, True), (64, False)])
def test_an_example_with_large_logits_is_computed_alone(tokens, is_vectorised):
    model = nn.Sequential(nn.Embedding(10, 2), nn.Linear(2, 10_000))
    general = GeneralPath(model, lambda logits, labels: nn.functional.cross_entropy(logits.mT, labels))
    text = torch.ones(1, tokens, dtype=torch.long)
    assert PathChooser(general, copy_trained(model)).is_vectorised((text, text)) == is_vectorised


def test_no_check_or_round_differentiates_a_batch_of_large_logits():
    batch_sizes = []

    class Recorded(nn.Sequential):
        def forward(self, tokens):
            if torch.is_grad_enabled():
                batch_sizes.append(len(tokens))
            return super().forward(tokens).mT

    texts = torch.ones(4, 64, dtype=torch.long)
    model = Recorded(nn.Embedding(10, 2), nn.Linear(2, 10_000))
    fedbucket.simulate(model, {"north": (texts, texts)}, nn.CrossEntropyLoss(), rounds=1, baselines=False, quiet=True)
    assert 0 < max(batch_sizes) <= 2


def test_a_rehearsal_takes_the_setting_that_the_advice_on_memory_names(monkeypatch):
    examples = (torch.rand(40, 2), torch.arange(40) % 2)
    simulate = partial(fedbucket.simulate, nn.Linear(2, 2), examples, sites=2, rounds=1, baselines=False, quiet=True)
    monkeypatch.setattr("fedbucket.networks.pytorch.per_example.micro_batch._memory_bytes", lambda: 200)
    with pytest.raises(fedbucket.FedbucketError, match=r"micro_batch.*argument of simulate"):
        simulate()
    assert simulate(micro_batch=1).summary["rounds"] == 1
    with pytest.raises(RequestError, match="micro_batch"):
        simulate(micro_batch=0)
