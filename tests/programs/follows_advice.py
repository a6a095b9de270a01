"""Under ``run``: gets the advice for a loop on each library, and then follows it word for word.

The arguments name the libraries. A loop is written as a user has it, and each comment of the advice
says which of its places gets the lines below that comment.
"""

import contextlib
import io
import json
import os
import sys
import textwrap

PLACES = {
    "In place of the training loader": "LOADER",
    "Before the training loop": "BEFORE",
    "At the start of each epoch": "EPOCH",
    "After the loop": "AFTER",
    "At the start;": "START",
    "Before compile": "BEFORE",
    "Before fit": "LOADER",
}

TORCH = """
import torch
from torch.utils.data import DataLoader
{setup}
data, batch_size = torch.arange(48.0)[:, None], 4
model = torch.nn.Linear(1, 64)
torch.nn.init.constant_(model.weight, os.getpid() % 97 / 97)
optimizer = torch.optim.SGD(model.parameters(), 1e-5)
LOADER: loader = DataLoader(data, batch_size, shuffle=True)
{prepare}
BEFORE:
epochs = []
for epoch in range(2):
    EPOCH:
    epochs.append([])
    for batch in loader:
        optimizer.zero_grad()
        {backward}(model(batch).square().mean())
        optimizer.step()
        epochs[-1].append(batch.int().flatten().tolist())
AFTER:
weights = sum(one.sum().item() for one in model.parameters())
"""

LOOPS = {
    "pytorch": TORCH.format(setup="", prepare="", backward="torch.Tensor.backward"),
    "fabric": TORCH.format(
        setup="from lightning.fabric import Fabric\n"
        "devices = int(os.environ.get('WORLD_SIZE', 1))\n"
        "fabric = Fabric(accelerator='cpu', devices=devices)\n"
        "fabric.launch()",
        prepare="model, optimizer = fabric.setup(model, optimizer)",
        backward="fabric.backward",
    ),
    "accelerate": TORCH.format(
        setup="from accelerate import Accelerator\naccelerator = Accelerator(cpu=True)",
        prepare="model, optimizer, loader = accelerator.prepare(model, optimizer, loader)",
        backward="accelerator.backward",
    ),
    "keras": """
import keras, tensorflow as tf
START:
data = tf.data.Dataset.range(48).map(lambda i: ([tf.cast(i, "float32")], [0.0])).batch(4)
model = keras.Sequential([keras.Input([1]), keras.layers.Dense(64)])
optimizer = keras.optimizers.SGD(1e-5)
callbacks = []
BEFORE:
model.compile(optimizer, "mse")
LOADER:
model.fit(data, epochs=2, verbose=0, callbacks=callbacks)
epochs = [[[int(row[0]) for row in rows] for rows, _ in data]]
weights = float(sum(one.sum() for one in model.get_weights()))
""",
}


def run(loop, advice=""):
    """Run a loop with the lines of the advice at their places, and return its variables."""
    lines, place = {"": []}, ""
    for line in textwrap.dedent(advice).splitlines():
        if line.startswith("#"):
            (place,) = (name for words, name in PLACES.items() if line.startswith(f"# {words}"))
        lines.setdefault(place, []).append(line)
    text = lines.pop("")
    for line in loop.splitlines():
        place, _, own = line.strip().partition(":")
        indent = line[: len(line) - len(line.lstrip())]
        if place in PLACES.values():
            text += [indent + one for one in lines.pop(place, [own.strip()])]
        else:
            text.append(line)
    assert not lines, f"the loop has no place for {lines}"
    variables = {"os": os}
    exec("\n".join(text), variables)
    return variables


def advice_for(loop):
    with contextlib.redirect_stderr(io.StringIO()) as printed, contextlib.suppress(SystemExit):
        run(loop)
    return printed.getvalue().partition("start it in the same way:\n\n")[2].partition("\n\n")[0]


def report(**values):
    sys.stdout.write(f"result {json.dumps(values)}\n")
    sys.stdout.flush()


every = {library: advice_for(LOOPS[library]) for library in sys.argv[1:]}
for library, advice in every.items():
    assert advice, library
    found = run(LOOPS[library], advice)
    report(library=library, epochs=found["epochs"], weights=found["weights"])

if "accelerate" in every:
    from gossip_hvd.errors import ConfigError
    from gossip_hvd.torch import ddp

    data = found["data"]
    loader = found["DataLoader"](data, 4, sampler=ddp.DistributedSampler(data))
    try:
        report(library="divided twice", batches=len([*found["accelerator"].prepare(loader)]))
    except ConfigError as error:
        report(library="divided twice", error=f"{error}")
