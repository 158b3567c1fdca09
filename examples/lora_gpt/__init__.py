"""A LoRA adapter on distilgpt2, written as Hugging Face users write it."""
