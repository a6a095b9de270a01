"""Compares the choice of ``recipe="auto"`` with every candidate typed by hand, on real ranks."""
