"""``make test-gpu``: values, times and a trace on a GPU; without one, the same on a stand-in."""
