"""A LoRA adapter on distilgpt2, with the standard Hugging Face classes."""
