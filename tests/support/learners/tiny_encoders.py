"""Tiny encoders with random weights, and images and texts whose classes even such an encoder can separate."""

import json
from pathlib import Path

import numpy as np
import torch
import transformers
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

from fedbucket.table_models.encoder.cache import EmbeddingCache
from fedbucket.table_models.encoder.embedder import Embedder
from fedbucket.table_models.encoder.files import pin_encoder

WORDS = {"no": ("calm", "stable", "routine", "fine"), "yes": ("bleeding", "collapse", "acute", "fever")}
COLOURS = {"blue": (30, 30, 220), "green": (30, 220, 30), "red": (220, 30, 30)}
SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}


def save_encoder(folder, reads, **settings):
    """Save a tiny ViT if `reads` is "image", and otherwise a tiny BERT. `settings` override its config.json."""
    folder.mkdir(parents=True)
    torch.manual_seed(0)
    if reads == "image":
        model = transformers.ViTModel(
            transformers.ViTConfig(image_size=8, patch_size=4, initializer_range=0.2, **SIZES)
        )
        (folder / "preprocessor_config.json").write_text(json.dumps({"image_mean": [0.5] * 3, "image_std": [0.5] * 3}))
    else:
        vocabulary = {word: index for index, word in enumerate(("?", "a", *WORDS["no"], *WORDS["yes"], "zebra"))}
        tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="?"))
        tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
        tokenizer.save(str(folder / "tokenizer.json"))
        # "zebra" has no row in the weights, so that the encoder fails on any text with it.
        config = transformers.BertConfig(vocab_size=len(vocabulary) - 1, max_position_embeddings=34, **SIZES)
        model = transformers.BertModel(config)
    default_settings = json.loads(model.config.to_json_string())
    (folder / "config.json").write_text(json.dumps(default_settings | settings))
    # Save to a subfolder, because `save_pretrained` would overwrite the config.json above.
    model.save_pretrained(folder / "saved")
    (folder / "saved/model.safetensors").rename(folder / "model.safetensors")
    return folder


def write_images(folder, count, seed=0):
    """Write `count` images of each colour, and return their paths."""
    generator = np.random.default_rng(seed)
    paths = []
    for name, colour in COLOURS.items():
        (folder / name).mkdir(parents=True)
        for number in range(count):
            path = folder / name / f"{number}.png"
            pixels = colour + generator.integers(-30, 30, (8, 8, 3))
            Image.fromarray(pixels.astype(np.uint8)).save(path)
            paths.append(path)
    return paths


def write_notes(path, count, seed=0):
    """Write a table with two notes per patient. Some notes contain line breaks, and one note is very long."""
    generator = np.random.default_rng(seed)
    lines = ["patient_id,age,note,urgent"]
    ages = []
    for row in range(count):
        urgent = generator.choice(list(WORDS))
        note = " ".join(generator.choice(WORDS[urgent], 6))
        if row % 7 == 3:
            note += ",\n"
        if row == 5:
            note += " calm" * 300
        ages.append(generator.integers(10, 90))
        lines.append(f'P{seed}-{row // 2},{ages[row - row % 2]},"{note}",{urgent}')
    path.write_text("\n".join(lines))
    return path


def embed(folder, reads, cells):
    encoder = pin_encoder(str(folder), reads, column="x")
    return Embedder(encoder, folder=None, cache=EmbeddingCache(), label="test").embed(cells, Path())
