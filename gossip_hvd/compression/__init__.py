"""How values are quantized for the wire: the interface ``codec.Codec``, and one file a codec.

Every file of this folder is imported here, and enters its codecs into ``codec.CODECS``. The engine,
the simulation and the cost model find them there by name.
"""

from importlib import import_module
from pkgutil import iter_modules

for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
