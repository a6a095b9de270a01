"""Imports the modules of ``examples``, which import each other by their plain names."""

import sys
from importlib import import_module
from unittest import mock

from launch import ROOT


def example(name):
    with mock.patch.object(sys, "path", [f"{ROOT / 'examples'}", *sys.path]):
        return import_module(name)
