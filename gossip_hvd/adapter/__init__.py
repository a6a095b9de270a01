"""One model's part in the gossip, for all frameworks.

An adapter reports when gradients have been averaged and when the local step is over; ``Model``
runs the rounds that follow. Nothing here uses a framework's tensors directly.
"""
