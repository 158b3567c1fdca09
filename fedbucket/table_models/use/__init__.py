"""Use a trained table model: score a file with it, or export it to ONNX."""
