"""Which values do rounds change, and what else changes them?

The model's tensors and the method's own arrays, their copies, the edits and loads of the program,
and the merge of all replicas.
"""
