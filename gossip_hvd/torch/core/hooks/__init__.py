"""Learns from PyTorch when optimizer steps and backward passes happen, and which modules exist."""
