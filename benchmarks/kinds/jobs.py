"""Small training jobs of the kinds that Horovod's users run, with usual hyperparameters.

Each model has 45,000 to 85,000 weights. With fewer, the headers of packets would set the time of a
step on a link that is scaled to the model.
"""

from __future__ import annotations

import re
from collections import Counter
from functools import cache, partial
from itertools import pairwise
from pydoc_data.topics import topics

import numpy as np
import torch
from torch import Generator, Tensor, nn
from torch.nn import functional

from benchmarks.papers.entrants import DATA

Batch = tuple[Tensor, ...]

WARM_UP = 0.05

PIXEL_MEAN, PIXEL_DEVIATION = 0.286, 0.353
"""Of pixels between 0 and 1; the stored images are standardized."""


def fixed_generator(seed: int = 0) -> Generator:
    """Return a generator for data that are the same in every run."""
    return Generator().manual_seed(2**40 + seed)


def pick(values: Tensor, count: int, generator: Generator) -> Tensor:
    """Return so many random rows, with replacement."""
    return values[torch.randint(len(values), (count,), generator=generator)]


def long_tailed(size: int, count: int, generator: Generator) -> Tensor:
    """Return so many numbers below ``size``, where the k-th has the frequency k^-0.7."""
    frequencies = torch.arange(1, size + 1) ** -0.7
    return torch.multinomial(frequencies, count, replacement=True, generator=generator)


def perceptron(*sizes: int, activation: type[nn.Module] = nn.ReLU) -> nn.Sequential:
    """Return linear layers of these sizes, with an activation between each two."""
    layers = [layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), activation())]
    return nn.Sequential(*layers[:-1])


def embedding(rows: int, width: int, deviation: float) -> nn.Embedding:
    """Return a table with normal weights of this standard deviation."""
    table = nn.Embedding(rows, width)
    nn.init.normal_(table.weight, std=deviation)
    return table


@cache
def help_texts() -> str:
    """Return the paragraphs of Python's help texts, each once."""
    paragraphs = "\n\n".join(topics.values()).split("\n\n")
    return " ".join(" ".join(dict.fromkeys(paragraphs)).split())


@cache
def fashion(name: str) -> Tensor:
    """Return an array of Fashion-MNIST, from the file that all ranks map."""
    return torch.from_numpy(np.load(DATA / "images" / f"{name}.npy", mmap_mode="c"))


class Job(nn.Module):
    """A model whose ``forward`` returns the loss of a batch, with its data and its optimizer.

    Args:
        node: whose data ``batch`` returns.
        nodes: of the job.

    Attributes:
        rows: of a node's batch.
        test_rows: of the test set, if the job makes up its data.
        rate: the highest learning rate.
        max_norm: to which the gradient is clipped; 0 for no clipping.
        mixes_values: whether the optimizer's step does, so that the default keeps 16 bits.
    """

    rows, test_rows, rate, max_norm = 32, 20_000, 3e-3, 0.0
    mixes_values = False

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__()
        self.node, self.nodes = node, nodes

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return so many random samples of this node's training data."""
        raise NotImplementedError

    def test_batch(self) -> Batch:
        """Return the test set."""
        return self.batch(self.test_rows, fixed_generator(1))

    def optimizer(self) -> torch.optim.Optimizer:
        """Return a new optimizer of the model."""
        return torch.optim.Adam(self.parameters(), self.rate)

    def rate_factor(self, done: float) -> float:
        """Return the multiple of the rate after this part of the run; it falls in the last half."""
        return min(done / WARM_UP, 1.0, 2 * (1 - done))


class Ratings(Job):
    """A recommender of two tables and a perceptron; the ratings are a noisy matrix of rank 4."""

    rows, rate = 128, 2e-2
    USERS, ITEMS, MEAN = 1_000, 1_600, 3.5

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        truth = torch.randn(self.USERS + self.ITEMS, 4, generator=fixed_generator())
        self.true_users, self.true_items = truth.tensor_split([self.USERS])
        self.users, self.items = embedding(self.USERS, 16, 0.1), embedding(self.ITEMS, 16, 0.1)
        self.top = perceptron(48, 64, 32, 1)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return users, items, and ratings of one to five stars."""
        users = long_tailed(self.USERS, rows, generator)
        items = long_tailed(self.ITEMS, rows, generator)
        user, item = self.true_users[users], self.true_items[items]
        biases = user[:, 0] + item[:, 0]
        taste = (user[:, 1:] * item[:, 1:]).sum(1)
        noise = torch.randn(rows, generator=generator)
        stars = self.MEAN + 0.4 * biases + 0.3 * taste + 0.6 * noise
        return users, items, stars.round().clamp(1, 5)

    def forward(self, users: Tensor, items: Tensor, stars: Tensor) -> Tensor:
        """Return the squared error."""
        user, item = self.users(users), self.items(items)
        product = user * item
        guess = self.MEAN + product.sum(1) + self.top(torch.cat([user, item, product], 1))[:, 0]
        return functional.mse_loss(guess, stars)


class Clicks(Job):
    """Clicks that follow from four long-tailed features, learnt in one pass by Adagrad."""

    rows, rate = 256, 0.1
    FEATURES, VALUES = 4, 5_000

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.truth = 0.9 * torch.randn(self.FEATURES * self.VALUES, generator=fixed_generator())
        self.table, self.top = embedding(len(self.truth), 4, 0.01), perceptron(16, 32, 1)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return the table's rows of each sample, and whether it was clicked."""
        values = long_tailed(self.VALUES, rows * self.FEATURES, generator).view(rows, -1)
        features = values + self.VALUES * torch.arange(self.FEATURES)
        chance = self.truth[features].sum(1).sigmoid()
        return features, torch.bernoulli(chance, generator=generator)

    def forward(self, features: Tensor, clicked: Tensor) -> Tensor:
        """Return the logistic loss."""
        scores = self.top(self.table(features).flatten(1))[:, 0]
        return functional.binary_cross_entropy_with_logits(scores, clicked)

    def optimizer(self) -> torch.optim.Optimizer:
        """Return Adagrad."""
        return torch.optim.Adagrad(self.parameters(), self.rate)

    def rate_factor(self, done: float) -> float:
        """Return the warm-up alone, since Adagrad's steps shrink by themselves."""
        return min(done / WARM_UP, 1.0)


class Words(Job):
    """Word vectors by negative sampling, for the most frequent words of Python's help texts."""

    rows, rate = 128, 1e-2
    WORDS, NEGATIVES = 2_000, 4

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        words = re.findall("[a-z]+", help_texts().lower())
        frequent = Counter(words).most_common(self.WORDS)
        numbers = {word: number for number, (word, _) in enumerate(frequent)}
        text = torch.tensor([numbers[word] for word in words if word in numbers])
        pairs = torch.cat([text.unfold(0, 2, 1), text.unfold(0, 3, 1)[:, ::2]])
        pairs = pairs[torch.randperm(len(pairs), generator=fixed_generator())]
        self.test_pairs, self.pairs = pairs.tensor_split([len(pairs) // 10])
        self.centre, self.context = embedding(self.WORDS, 16, 0.1), embedding(self.WORDS, 16, 0.0)

    def _with_negatives(self, pairs: Tensor, generator: Generator) -> Batch:
        negatives = pick(self.pairs[:, 1], self.NEGATIVES * len(pairs), generator)
        return pairs[:, 0], torch.cat([pairs[:, 1:], negatives.view(len(pairs), -1)], 1)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return words, and for each a word that follows it and some random ones."""
        return self._with_negatives(pick(self.pairs, rows, generator), generator)

    def test_batch(self) -> Batch:
        """Return the pairs that training leaves out."""
        return self._with_negatives(self.test_pairs, fixed_generator(1))

    def forward(self, words: Tensor, others: Tensor) -> Tensor:
        """Return the logistic loss of telling the true neighbour from the random words."""
        scores = (self.centre(words)[:, None] * self.context(others)).sum(2)
        signs = torch.tensor([-1.0] + [1.0] * self.NEGATIVES)
        return functional.softplus(signs * scores).sum(1).mean()


class Fit(Job):
    """A scientific fit: a smooth function of three variables, without noise in the labels."""

    rate, test_rows = 1e-2, 5_000

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.net = perceptron(3, 160, 160, 160, 1, activation=nn.SiLU)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return points of a cube, and the function's values there."""
        points = 2 * torch.rand(rows, 3, generator=generator) - 1
        x, y, z = points.T
        return points, torch.sin(3 * x) * torch.cos(2 * y) + x * z

    def forward(self, points: Tensor, values: Tensor) -> Tensor:
        """Return the squared error."""
        return functional.mse_loss(self.net(points)[:, 0], values)


class RawFeatures(Job):
    """A regression on a table in which every 16th column is 100 times as large as the others."""

    rate, test_rows = 3e-4, 4_000
    COLUMNS, RAW = 128, 100.0

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.truth = torch.randn(self.COLUMNS, 16, generator=fixed_generator()) / 8
        self.units = torch.ones(self.COLUMNS)
        self.units[::16] = self.RAW
        self.net = perceptron(self.COLUMNS, 384, 16)
        next(self.net.parameters()).data /= self.units

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return rows of the table, and their targets."""
        standardized = torch.randn(rows, self.COLUMNS, generator=generator)
        return standardized * self.units, (standardized @ self.truth).tanh()

    def forward(self, features: Tensor, targets: Tensor) -> Tensor:
        """Return the squared error."""
        return functional.mse_loss(self.net(features), targets)


class Coefficients(Fit):
    """That fit with noisy labels, and three coefficients beside it; the first has a raw input."""

    rate = 3e-3
    UNITS, TRUTH = (3000.0, 1.0, 1.0), (0.0, 0.3, 0.3)

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.coefficients = nn.Parameter(torch.zeros(3))

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return points with three further columns, and their noisy values."""
        points, values = super().batch(rows, generator)
        columns = torch.randn(rows, 3, generator=generator) * torch.tensor(self.UNITS)
        noise = 0.1 * torch.randn(rows, generator=generator)
        return torch.cat([points, columns], 1), values + columns @ torch.tensor(self.TRUTH) + noise

    def forward(self, rows: Tensor, values: Tensor) -> Tensor:
        """Return the squared error."""
        return super().forward(rows[:, :3], values - rows[:, 3:] @ self.coefficients)


class Muon(Job):
    """A fit of a random network with noisy labels, by Muon, which whitens each gradient."""

    rate, test_rows, mixes_values = 0.02, 5_000, True

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.truth = torch.randn(16, 32, generator=fixed_generator()) / 4
        self.net = perceptron(16, 48, 480, 48, 1, activation=nn.Tanh)
        for layer in self.net[::2]:
            layer.bias = None  # Muon takes only matrices.

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return points, and their noisy values."""
        points = torch.randn(rows, 16, generator=generator)
        noise = 0.03 * torch.randn(rows, generator=generator)
        return points, (points @ self.truth).tanh().sum(1) / 4 + noise

    def forward(self, points: Tensor, values: Tensor) -> Tensor:
        """Return the squared error."""
        return functional.mse_loss(self.net(points)[:, 0], values)

    def optimizer(self) -> torch.optim.Optimizer:
        """Return Muon."""
        return torch.optim.Muon(self.parameters(), self.rate, weight_decay=0)


class EdgeOfStability(Job):
    """A linear regression by SGD with momentum, at nine tenths of the largest stable rate."""

    INPUTS, OUTPUTS, MOMENTUM = 256, 192, 0.9
    CURVATURE = 2 / OUTPUTS * (INPUTS / 4 + 1)
    rate, test_rows = 0.9 * 2 * (1 + MOMENTUM) / CURVATURE, 4_000

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.truth = torch.randn(self.INPUTS, self.OUTPUTS, generator=fixed_generator()) / 16
        self.net = nn.Linear(self.INPUTS, self.OUTPUTS)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return inputs between 0 and 1, and noisy targets."""
        inputs = torch.rand(rows, self.INPUTS, generator=generator)
        noise = 0.1 * torch.randn(rows, self.OUTPUTS, generator=generator)
        return inputs, inputs @ self.truth + noise

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the squared error."""
        return functional.mse_loss(self.net(inputs), targets)

    def optimizer(self) -> torch.optim.Optimizer:
        """Return SGD."""
        return torch.optim.SGD(self.parameters(), self.rate, self.MOMENTUM)


class Experts(Job):
    """A classifier that sends each row to one of twelve experts; the last gets one in 250."""

    rate, test_rows = 1e-2, 8_000
    EXPERTS, FEATURES = 12, 32

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.truth = torch.randn(self.EXPERTS, self.FEATURES, 10, generator=fixed_generator()) / 2
        self.experts = nn.Parameter(torch.randn(self.EXPERTS, self.FEATURES, 128) / 8)
        self.head = nn.Linear(128, 10)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return features, the expert of each row, and noisy classes."""
        features = torch.randn(rows, 1, self.FEATURES, generator=generator)
        shares = 0.67 ** torch.arange(self.EXPERTS)
        chosen = torch.multinomial(shares, rows, replacement=True, generator=generator)
        chances = (features @ self.truth[chosen])[:, 0].softmax(1)
        return features[:, 0], chosen, torch.multinomial(chances, 1, generator=generator)[:, 0]

    def forward(self, features: Tensor, chosen: Tensor, labels: Tensor) -> Tensor:
        """Return the cross entropy."""
        routed = functional.one_hot(chosen, self.EXPERTS)[:, :, None] * features[:, None]
        hidden = routed.flatten(1) @ self.experts.flatten(0, 1)
        return functional.cross_entropy(self.head(hidden.relu()), labels)


class Characters(Job):
    """An LSTM that predicts the characters of Python's help texts, with RMSprop and clipping."""

    rows, rate, max_norm = 8, 1e-2, 0.5
    LENGTH = 13

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        text = torch.tensor(list(help_texts().encode("ascii", "ignore")))
        lines = text.unfold(0, self.LENGTH, self.LENGTH)
        lines = lines[torch.randperm(len(lines), generator=fixed_generator())]
        self.test_lines, self.lines = lines.tensor_split([1_000])
        self.add_layers()

    def add_layers(self) -> None:
        """Make the model."""
        self.table, self.lstm = nn.Embedding(128, 16), nn.LSTM(16, 88, batch_first=True)
        self.head = nn.Linear(88, 128)

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return pieces of the text."""
        return (pick(self.lines, rows, generator),)

    def test_batch(self) -> Batch:
        """Return the pieces that training leaves out."""
        return (self.test_lines,)

    def forward(self, lines: Tensor) -> Tensor:
        """Return the cross entropy of each next character."""
        states, _ = self.lstm(self.table(lines[:, :-1]))
        return functional.cross_entropy(self.head(states).flatten(0, 1), lines[:, 1:].flatten())

    def optimizer(self) -> torch.optim.Optimizer:
        """Return RMSprop."""
        return torch.optim.RMSprop(self.parameters(), self.rate)


class Transformer(Characters):
    """Two causal transformer layers for the same text, with Adam and clipping."""

    rate, max_norm = 6e-3, 1.0
    WIDTH = 48

    def add_layers(self) -> None:
        """Make the model."""
        width = self.WIDTH
        self.table, self.positions = nn.Embedding(128, width), nn.Embedding(self.LENGTH - 1, width)
        layer = partial(nn.TransformerEncoderLayer, batch_first=True, norm_first=True)
        self.layers = nn.ModuleList(layer(width, 2, 4 * width, 0.0, "gelu") for _ in range(2))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, 128)

    def forward(self, lines: Tensor) -> Tensor:
        """Return the cross entropy of each next character."""
        states = self.table(lines[:, :-1]) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(self.LENGTH - 1)
        for layer in self.layers:
            states = layer(states, mask)
        scores = self.head(self.norm(states))
        return functional.cross_entropy(scores.flatten(0, 1), lines[:, 1:].flatten())

    def optimizer(self) -> torch.optim.Optimizer:
        """Return Adam."""
        return Job.optimizer(self)


class Images(Job):
    """A classifier of Fashion-MNIST at 14 × 14 pixels; by default a perceptron on shuffled data.

    Attributes:
        sorted_part: the part of a batch that is from the node's own piece of the sorted images.
    """

    rows, sorted_part = 16, 0.0

    def __init__(self, node: int, nodes: int) -> None:
        super().__init__(node, nodes)
        self.by_class = fashion("labels").argsort(stable=True)
        self.net = self.network()

    def network(self) -> nn.Module:
        """Return the layers."""
        return nn.Sequential(nn.Flatten(), perceptron(196, 192, 96, 10))

    def batch(self, rows: int, generator: Generator) -> Batch:
        """Return images and their classes."""
        sorted_rows = round(self.sorted_part * rows)
        own = pick(self.by_class.chunk(self.nodes)[self.node], sorted_rows, generator)
        chosen = torch.cat([own, pick(self.by_class, rows - sorted_rows, generator)])
        return fashion("inputs")[chosen], fashion("labels")[chosen]

    def test_batch(self) -> Batch:
        """Return the test images."""
        return fashion("test_inputs"), fashion("test_labels")

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        """Return the cross entropy."""
        halved = functional.avg_pool2d(images[:, None], 2)
        return functional.cross_entropy(self.net(halved), labels)


class BatchNorm(Images):
    """A convolutional network with batch norm."""

    def network(self) -> nn.Module:
        """Return two convolutions and a perceptron."""
        first = nn.Conv2d(1, 16, 3, 2, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
        second = nn.Conv2d(16, 32, 3, 2, 1, bias=False), nn.BatchNorm2d(32), nn.ReLU()
        return nn.Sequential(*first, *second, nn.Flatten(), perceptron(512, 96, 10))


class Residual(nn.Sequential):
    """Layers whose result is added to their input."""

    def forward(self, input: Tensor) -> Tensor:
        """Return the sum."""
        added: Tensor = super().forward(input)  # type: ignore[no-untyped-call]
        return input + added


class DeepBatchNorm(Images):
    """A residual perceptron of twelve layers, with batch norm before each but the first."""

    def network(self) -> nn.Module:
        """Return five blocks of two layers, between a first and a last one."""

        def layer(width: int = 64) -> list[nn.Module]:
            return [nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, width)]

        blocks = (Residual(*layer(), *layer()) for _ in range(5))
        return nn.Sequential(nn.Flatten(), nn.Linear(196, 64), *blocks, *layer(10))


class ConstantRate(Images):
    """The perceptron, with Adam's default rate from the first step to the last."""

    rate = 1e-3

    def rate_factor(self, done: float) -> float:
        """Return 1."""
        return 1.0


class Autoencoder(Images):
    """A deep autoencoder of the images, whose gradients differ much in size."""

    def network(self) -> nn.Module:
        """Return six layers with a code of 12 numbers."""
        return perceptron(196, 96, 48, 12, 48, 96, 196, activation=nn.ELU)

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        """Return the squared error of the pixels."""
        pixels = PIXEL_MEAN + PIXEL_DEVIATION * functional.avg_pool2d(images[:, None], 2).flatten(1)
        return functional.mse_loss(self.net(pixels).sigmoid(), pixels)


class Momentum(Images):
    """The perceptron under SGD with momentum, to which ``lr_correction`` does not apply."""

    rate = 0.1

    def optimizer(self) -> torch.optim.Optimizer:
        """Return SGD."""
        return torch.optim.SGD(self.parameters(), self.rate, momentum=0.9)


class OwnFiles(Images):
    """Each node reads its own files, in which half of the images are of two classes."""

    sorted_part = 0.5


class SortedFiles(Images):
    """Each node has only its piece of a file that is sorted by class."""

    sorted_part = 1.0


JOBS: dict[str, type[Job]] = {
    "ratings": Ratings,
    "clicks": Clicks,
    "words": Words,
    "fit": Fit,
    "batch_norm": BatchNorm,
    "lstm": Characters,
    "momentum": Momentum,
    "own_files": OwnFiles,
    "sorted_files": SortedFiles,
    "raw_features": RawFeatures,
    "autoencoder": Autoencoder,
    "transformer": Transformer,
    "experts": Experts,
    "constant_rate": ConstantRate,
    "deep_batch_norm": DeepBatchNorm,
    "coefficients": Coefficients,
    "muon": Muon,
    "edge": EdgeOfStability,
}
