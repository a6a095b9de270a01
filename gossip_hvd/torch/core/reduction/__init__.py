"""Averages the gradients of the ranks of one node while the backward pass runs."""
