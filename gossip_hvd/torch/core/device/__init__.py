"""Lets the engine read and write tensors in their own memory, on the CPU or on a GPU."""
