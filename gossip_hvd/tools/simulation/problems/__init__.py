"""What do the simulated nodes learn?

Each file is one problem, or a part that several share. A problem computes the gradients of all
nodes at once.
"""
