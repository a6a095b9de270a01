"""What is computed from a chunk?

Its format on the wire, its encoding and decoding, and its mixing, on the host or on a GPU.
"""
