"""The safetensors files that hold models and updates, read and written as streams."""
