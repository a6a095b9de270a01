"""Checks that warn of mistakes in a training script, or refuse a step; none changes a result."""
