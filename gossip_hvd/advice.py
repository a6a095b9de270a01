"""Adapts the advice in errors and warnings to scripts that use ``attach`` in place of Horovod.

Messages are written with the names of ``gossip_hvd.torch``, most of which need Horovod. Every
``GossipError`` and every record of the logger ``gossip_hvd`` passes through ``for_this_job``.
"""

from __future__ import annotations

import logging
import re

UNDER_ATTACH = {
    # Advice that has no counterpart.
    r", or in Keras [^.]*": "",
    r" A (?:rank|node) in hvd\.join\(\)[^.]*\.": "",
    r" To send only the rows, as Horovod does, use .*?\"allreduce\"\.": "",
    r", with method='none', and with .*?Horovod's own": ", and with method='none'",
    r"compression=hvd\.Compression\.fp16, or ": "",
    r"; hvd\.rank\(\) now counts them from 0": "",
    r", horovod_scope=\"node\"": "",
    r"horovodrun -np (\d+) python": r"torchrun --nproc-per-node \1",
    # Functions of torch.distributed.
    r"hvd\.allreduce\((\w+)\)": r"torch.distributed.all_reduce(\1)",
    r"hvd\.broadcast_object\((\w+)\)": r"torch.distributed.broadcast_object_list([\1])",
    r"hvd\.broadcast_object\b": "broadcast",
    r"hvd\.broadcast_parameters\((model\.\w+\(\)), root_rank=0\)": (
        r"torch.distributed.broadcast(tensor, 0) for each tensor of \1"
    ),
    r"hvd\.local_rank\(\)": 'int(os.environ["LOCAL_RANK"])',
    # Functions of gossip_hvd.torch.ddp, and of what attach returns.
    r"hvd\.average_parameters\(model\)": "gossip.average_parameters()",
    r"hvd\.(average_parameters|save_checkpoint|restore)\b": r"gossip.\1",
    r"hvd\.(init|shutdown|node_mesh|observe|end_of_iteration)\b": r"ddp.\1",
    r"wrap that optimizer in DistributedOptimizer": "attach that optimizer",
    r"DistributedOptimizer, and what it returns to": "attach, and then to",
    r"DistributedOptimizer\b": "attach",
}
"""Regular expressions and their replacements, applied in this order."""

_attached = False


def advise_for_attach(attached: bool) -> None:
    """Say whether the script uses ``gossip_hvd.torch.ddp``; messages follow the latest call."""
    global _attached
    _attached = attached
    logging.getLogger("gossip_hvd").addFilter(_rewrite_record)


def for_this_job(text: str) -> str:
    """The text of a message, with advice that works in the running script."""
    for pattern, replacement in UNDER_ATTACH.items() if _attached else ():
        # A name within a longer one, or within a path or quotes, is the user's.
        start = r"(?<![\w/.'\"])" if pattern.startswith(("hvd", "Distributed")) else ""
        text = re.sub(start + pattern, replacement, text)
    return text


def _rewrite_record(record: logging.LogRecord) -> bool:
    if _attached:
        record.msg, record.args = for_this_job(record.getMessage()), None
    return True
