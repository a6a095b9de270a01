"""Compares the verdicts of the check of quantization errors with the losses of the candidates."""
