"""What do simulated nodes learn with a PyTorch module?

``modules`` makes a problem of any module; the other files are models and their data.
"""
