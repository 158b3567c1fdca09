"""distilgpt2 learns to answer a customer's message with the team that handles it. Only the adapter is trained."""

from typing import Any

import numpy as np
from peft import LoraConfig, get_peft_model
from torch import nn
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, logging

logging.set_verbosity_error()
logging.disable_progress_bar()

BASE = "distilbert/distilgpt2"
TEAMS = (" billing", " delivery", " repair")
tokenizer = AutoTokenizer.from_pretrained(BASE, pad_token="<|endoftext|>")
collate = DataCollatorForSeq2Seq(tokenizer)  # pads the labels with -100


def model() -> nn.Module:
    adapter = LoraConfig(task_type="CAUSAL_LM", r=2, lora_alpha=16, target_modules=["c_attn"], fan_in_fan_out=True)
    return get_peft_model(AutoModelForCausalLM.from_pretrained(BASE), adapter)


def data(source: str, split: str) -> list[dict[str, Any]] | None:
    with np.load(source) as arrays:
        if f"{split}_inputs" not in arrays:
            return None
        rows = zip(arrays[f"{split}_inputs"], arrays[f"{split}_targets"], strict=True)
        return [example(f"{message}\nTeam:", TEAMS[team]) for message, team in rows]


def example(prompt: str, answer: str) -> dict[str, Any]:
    """Return the tokens of the prompt and the answer. The label -100 keeps the prompt out of the loss."""
    prompt_tokens = tokenizer(prompt)["input_ids"]
    answer_tokens = tokenizer(answer)["input_ids"]
    return {"input_ids": prompt_tokens + answer_tokens, "labels": [-100] * len(prompt_tokens) + answer_tokens}
