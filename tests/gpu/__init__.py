"""``make test-gpu``: values, habits and times on a GPU; without one, the same on the CPU."""
