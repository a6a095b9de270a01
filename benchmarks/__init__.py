"""The benchmarks, each run as ``python -m benchmarks.NAME``; see README.md.

This file makes the folder a regular package. Opacus installs a package named
``benchmarks`` too, which Python would prefer to a folder without one.
"""
