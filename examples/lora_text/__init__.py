"""Sentiment classification of four kinds of text, with a LoRA adapter on a frozen sentence encoder."""
