"""Divides each step's samples among ranks that differ in batch size or speed.

``job/shares.py`` has the arithmetic, and ``adapter/speeds.py`` lets the ranks agree on it.
"""
