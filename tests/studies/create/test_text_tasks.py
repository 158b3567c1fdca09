"""The task templates for text classification: reading a CSV file, and padding."""

import pytest
import torch

from fedbucket.studies.create import text_task


@pytest.fixture
def excel_csv(tmp_path):
    file = tmp_path / "texts.csv"
    file.write_text("text,label\nlate parcel,delivery\n", encoding="utf-8-sig")
    return str(file)


def test_byte_order_mark_is_ignored(excel_csv):
    _, labels = text_task.data(excel_csv, "test").tensors
    assert labels.tolist() == [1]  # the index of "delivery" in the template's LABELS


@pytest.mark.lengthy
def test_lora_template_ignores_the_encoders_padding(tmp_path, monkeypatch, excel_csv):
    pytest.importorskip("peft", reason="peft is not installed")
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast, RobertaConfig, RobertaModel

    from fedbucket.studies.create import lora_text_task

    tokenizer = Tokenizer(models.WordLevel({"<s>": 0, "<pad>": 1, "<unk>": 2}, unk_token="<unk>"))
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>").save_pretrained(tmp_path)
    config = RobertaConfig(vocab_size=3, hidden_size=8, num_hidden_layers=1, num_attention_heads=1)
    RobertaModel(config).save_pretrained(tmp_path)
    monkeypatch.setattr(lora_text_task, "ENCODER", str(tmp_path))

    model = lora_text_task.model().eval()
    # Token 1 is this encoder's padding, so appending it must not change the output.
    torch.testing.assert_close(model(torch.tensor([[0, 2, 1, 1]])), model(torch.tensor([[0, 2]])))
    tokens, _ = lora_text_task.data(excel_csv, "test").tensors
    assert tokens[0, -1] == model.padding_id
