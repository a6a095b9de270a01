"""Horovod's operations on TensorFlow tensors, over all ranks in both scopes; see ``dispatch``."""
