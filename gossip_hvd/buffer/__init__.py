"""Which bytes belong to which parameter, and x ← W x on them.

``layout`` cuts the address space of a model into segments, shares and chunks. ``memory`` finds the
bytes of an address in the framework's tensors. ``mixing`` is arithmetic on arrays.
"""
