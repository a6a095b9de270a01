"""The path of a training step, from the first gradient to the mixed weights; see ``events.py``.

The optimizer keeps its type, its state and its schedulers, and its parameters their memory. Weights
change inside its ``step`` only. All that is hung on it comes off when it is dropped.
"""
