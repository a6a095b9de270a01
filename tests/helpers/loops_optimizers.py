"""Loops with all optimizers of PyTorch, with schedules, averages of weights and loss scalers."""

from __future__ import annotations

import copy
import io
import pickle
from typing import Any

import torch
from installed import has
from loops import STEPS, Place, Values, loop, loss_of, train
from torch import Tensor, nn, optim
from torch.optim import lr_scheduler as schedules
from torch.optim.swa_utils import SWALR, AveragedModel, update_bn

# Optimizers ------------------------------------------------------------------------------------

KINDS: dict[str, tuple[Any, dict[str, Any]]] = {
    "Adadelta": (optim.Adadelta, {}),
    "Adagrad": (optim.Adagrad, {"lr": 0.1}),
    "Adagrad fused": (optim.Adagrad, {"lr": 0.1, "fused": True}),
    "Adam": (optim.Adam, {"lr": 0.01, "amsgrad": True}),
    "Adam foreach": (optim.Adam, {"lr": 0.01, "foreach": True}),
    "Adam loop": (optim.Adam, {"lr": 0.01, "foreach": False}),
    "Adam fused": (optim.Adam, {"lr": 0.01, "fused": True}),
    "Adam maximize": (optim.Adam, {"lr": 0.01, "maximize": True}),
    "Adam tensor rate": (optim.Adam, {"lr": torch.tensor(0.01, dtype=torch.float64)}),
    "AdamW": (optim.AdamW, {"lr": 0.01}),
    "AdamW fused": (optim.AdamW, {"lr": 0.01, "fused": True}),
    "Adamax": (optim.Adamax, {"lr": 0.01}),
    "ASGD": (optim.ASGD, {"lr": 0.1}),
    "NAdam": (optim.NAdam, {"lr": 0.01}),
    "RAdam": (optim.RAdam, {"lr": 0.01}),
    "RMSprop": (optim.RMSprop, {"lr": 0.01, "momentum": 0.5, "centered": True}),
    "Rprop": (optim.Rprop, {"lr": 0.01}),
    "SGD nesterov": (optim.SGD, {"lr": 0.1, "momentum": 0.9, "nesterov": True}),
    "SGD foreach": (optim.SGD, {"lr": 0.1, "foreach": True}),
    "SGD fused": (optim.SGD, {"lr": 0.1, "momentum": 0.9, "fused": True}),
}
if has("torch", "2.5"):
    KINDS["Adafactor"] = (optim.Adafactor, {"lr": 0.01})
else:  # Fused optimizers need a GPU there, and a rate must be a number.
    KINDS = {name: one for name, one in KINDS.items() if not name.endswith(("fused", "rate"))}


def trained_by(place: Place, name: str) -> list[Tensor]:
    kind, options = KINDS[name]
    model = place.mlp()
    rate = {k: v.clone() for k, v in options.items() if isinstance(v, Tensor)}
    optimizer = kind(model.parameters(), **{**options, **rate})
    return list(train(place, model, place.wrap(optimizer, model)))


@loop(rtol=1e-7)
def every_optimizer(place: Place) -> Values:
    return [p for name in KINDS for p in trained_by(place, name)]


@loop(since="2.9")
def muon_beside_adam(place: Place) -> Values:
    model = place.mlp(torch.float32)
    matrices = [p for p in model.parameters() if p.dim() == 2]
    vectors = [p for p in model.parameters() if p.dim() != 2]
    muon = place.wrap(optim.Muon(matrices, lr=0.01), model)
    adam = place.wrap(optim.Adam(vectors, lr=0.01), model)
    for step in range(STEPS):
        loss_of(model, place.batch(step, torch.float32)).backward()
        for optimizer in (muon, adam):
            optimizer.step()
        for optimizer in (muon, adam):
            optimizer.zero_grad()
    return []  # Muon rounds to bfloat16, so this only tests that it runs


@loop()
def options_by_group(place: Place) -> Values:
    model = place.mlp()
    groups = [
        {"params": model[0].parameters(), "lr": 0.05},
        {"params": model[2].parameters(), "weight_decay": 0.1},
    ]
    return train(place, model, place.wrap(optim.SGD(groups, lr=0.1, momentum=0.9), model))


@loop(since="2.6")
def named_parameters_in_the_optimizer(place: Place) -> Values:
    model = place.mlp()
    return train(place, model, place.wrap(optim.SGD(model.named_parameters(), lr=0.1), model))


@loop()
def closures(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):

        def closure(step: int = step) -> Tensor:
            optimizer.zero_grad()
            loss = loss_of(model, place.batch(step))
            loss.backward()
            return loss

        assert isinstance(optimizer.step(closure), Tensor)
    return list(model.parameters())


@loop()
def lbfgs_is_refused_by_name(place: Place) -> Values:
    model = place.mlp()
    optimizer = optim.LBFGS(model.parameters())
    if place.real:
        try:
            place.wrap(optimizer, model)
        except Exception as error:
            assert "LBFGS" in str(error)
        else:
            raise AssertionError("LBFGS was accepted")
    return []


@loop(since="2.1")
def hooks_on_the_optimizer(place: Place) -> Values:
    model = place.mlp()
    optimizer, seen = place.sgd(model), []
    optimizer.register_step_pre_hook(lambda *_: seen.append("pre"))
    optimizer.register_step_post_hook(lambda *_: seen.append("post"))
    optimizer.register_state_dict_pre_hook(lambda *_: seen.append("state"))
    optimizer.register_load_state_dict_post_hook(lambda *_: seen.append("load"))
    train(place, model, optimizer, range(2))
    optimizer.load_state_dict(optimizer.state_dict())
    assert seen == ["pre", "post"] * 2 + ["state", "load"], seen
    return train(place, model, optimizer, range(2, 4))


@loop()
def clipping_in_a_step_pre_hook(place: Place) -> Values:
    model = place.mlp()
    optimizer = optim.SGD(model.parameters(), lr=0.1)

    def clip(optimizer: Any, *_: Any) -> None:
        nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.1)

    optimizer.register_step_pre_hook(clip)
    return train(place, model, place.wrap(optimizer, model))


@loop()
def a_group_added_later(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.wrap(optim.SGD(model[0].parameters(), lr=0.1, momentum=0.9), model)
    for step in range(2):
        optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward()
        optimizer.step()
    model[2].zero_grad()
    optimizer.add_param_group({"params": list(model[2].parameters()), "lr": 0.01})
    return train(place, model, optimizer, range(2, 4))


@loop()
def zero_grad_both_ways(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        loss_of(model, place.batch(step)).backward()
        optimizer.step()
        model.zero_grad(set_to_none=step % 2 == 1)
    return list(model.parameters())


@loop()
def zero_grad_after_forward(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        loss = loss_of(model, place.batch(step))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def state_goes_on_in_another_optimizer(place: Place) -> Values:
    model = place.mlp()
    first = place.wrap(optim.Adam(model.parameters(), lr=0.01), model)
    train(place, model, first, range(2))
    first.gossip.drain()
    state = copy.deepcopy(first.state_dict())
    second = place.wrap(optim.Adam(model.parameters(), lr=0.5), model)
    second.load_state_dict(state)
    return train(place, model, second, range(2, 4))


@loop()
def copies_are_plain(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    train(place, model, optimizer, range(2))
    other = copy.deepcopy(model)
    before = [p.detach().clone() for p in other.parameters()]
    if place.real:
        assert "gossip" not in vars(copy.deepcopy(optimizer))
        assert "gossip" not in vars(pickle.loads(pickle.dumps(optimizer)))
        plain = optim.SGD(other.parameters(), lr=0.1)
        loss_of(other, place.batch(0)).backward()
        plain.step()
    train(place, model, optimizer, range(2, 4))
    del before
    return list(model.parameters())


# Schedules -------------------------------------------------------------------------------------

SCHEDULES: dict[str, Any] = {
    "StepLR": lambda o: schedules.StepLR(o, 1, 0.5),
    "MultiStepLR": lambda o: schedules.MultiStepLR(o, [1, 3]),
    "ConstantLR": lambda o: schedules.ConstantLR(o, 0.5, 2),
    "LinearLR": lambda o: schedules.LinearLR(o, total_iters=3),
    "ExponentialLR": lambda o: schedules.ExponentialLR(o, 0.7),
    "CosineAnnealingLR": lambda o: schedules.CosineAnnealingLR(o, 3),
    "CosineAnnealingWarmRestarts": lambda o: schedules.CosineAnnealingWarmRestarts(o, 2),
    "PolynomialLR": lambda o: schedules.PolynomialLR(o, 5),
    "LambdaLR": lambda o: schedules.LambdaLR(o, lambda e: 1 / (1 + e)),
    "MultiplicativeLR": lambda o: schedules.MultiplicativeLR(o, lambda e: 0.9),
    "CyclicLR": lambda o: schedules.CyclicLR(o, 0.01, 0.1, 2, cycle_momentum=True),
    "OneCycleLR": lambda o: schedules.OneCycleLR(o, 0.2, STEPS + 1),
    "SequentialLR": lambda o: schedules.SequentialLR(
        o, [schedules.ConstantLR(o, 0.1, 2), schedules.ExponentialLR(o, 0.9)], [2]
    ),
    "ChainedScheduler": lambda o: schedules.ChainedScheduler(
        [schedules.ConstantLR(o, 0.1, 2), schedules.ExponentialLR(o, 0.9)], optimizer=o
    ),
}


@loop(since="2.4")
def every_schedule(place: Place) -> Values:
    found: list[Tensor] = []
    for k, make in enumerate(SCHEDULES.values()):
        model = place.mlp()
        optimizer = optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        if k % 2:  # a schedule patches `optimizer.step`: test both orders of patch and wrapper
            schedule = make(optimizer)
            place.wrap(optimizer, model)
        else:
            place.wrap(optimizer, model)
            schedule = make(optimizer)
        found += train(place, model, optimizer, after=lambda _, s=schedule: s.step())
    return found


@loop()
def a_schedule_that_watches_a_metric(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    schedule = schedules.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
    return train(place, model, optimizer, after=lambda step: schedule.step(1.0 + step))


# Averages of weights ---------------------------------------------------------------------------


@loop()
def stochastic_weight_averaging(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    average, schedule = AveragedModel(model, use_buffers=True), SWALR(optimizer, 0.05, 2)

    def after(_: int) -> None:
        average.update_parameters(model)
        schedule.step()

    train(place, model, optimizer, after=after)
    update_bn([place.batch(0)[0]], average)
    return [*model.parameters(), *average.module.parameters()]


@loop(since="2.1")
def moving_average_swapped_in_for_evaluation(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    average = AveragedModel(model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.5))
    seen = []

    def after(step: int) -> None:
        average.update_parameters(model)
        kept = [p.data for p in model.parameters()]
        if step == 1:  # swap by `p.data`
            for p, q in zip(model.parameters(), average.module.parameters(), strict=True):
                p.data = q.detach().clone()
        elif step == 2:  # swap by copying
            kept = [p.detach().clone() for p in model.parameters()]
            model.load_state_dict(average.module.state_dict())
        with torch.no_grad():
            seen.append(loss_of(model, place.batch(99)))
        for p, old in zip(model.parameters(), kept, strict=True):
            if step == 1:
                p.data = old
            elif step == 2:
                with torch.no_grad():
                    p.copy_(old)

    train(place, model, optimizer, after=after)
    return [*model.parameters(), *average.module.parameters()]


@loop(since="2.1")
def training_goes_on_from_the_average(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    average = AveragedModel(model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.5))
    train(place, model, optimizer, range(2), after=lambda _: average.update_parameters(model))
    optimizer.gossip.drain()
    for p, q in zip(model.parameters(), average.module.parameters(), strict=True):
        p.data = q.detach().clone()
    return train(place, model, optimizer, range(2, 4))


class Lookahead(optim.Optimizer):
    """Lookahead in its usual implementation."""

    def __init__(self, optimizer: Any, k: int = 2, alpha: float = 0.5) -> None:
        self.optimizer, self.k, self.alpha = optimizer, k, alpha
        super().__init__(optimizer.param_groups, {})
        self.param_groups, self.count = optimizer.param_groups, 0
        self.slow = [p.detach().clone() for g in self.param_groups for p in g["params"]]

    def step(self, closure: Any = None) -> Any:  # type: ignore[override]
        loss = self.optimizer.step(closure)
        self.count += 1
        if self.count % self.k == 0:
            parameters = [p for g in self.param_groups for p in g["params"]]
            for p, slow in zip(parameters, self.slow, strict=True):
                slow += self.alpha * (p.data - slow)
                p.data.copy_(slow)
        return loss


@loop()
def lookahead_around(place: Place) -> Values:
    model = place.mlp()
    inner = optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return train(place, model, place.wrap(Lookahead(inner), model))


@loop()
def lookahead_of_a_distributed_optimizer(place: Place) -> Values:
    model = place.mlp()
    return train(place, model, Lookahead(place.sgd(model)))


class SAM(optim.Optimizer):
    """SAM in its usual implementation, which computes two gradients in each step."""

    def __init__(self, params: Any, base: Any, rho: float = 0.05, **options: Any) -> None:
        super().__init__(params, dict(rho=rho, **options))
        self.base = base(self.param_groups, **options)
        self.param_groups = self.base.param_groups

    @torch.no_grad()
    def first_step(self) -> None:
        parameters = [p for g in self.param_groups for p in g["params"]]
        norm = torch.stack([p.grad.norm() for p in parameters if p.grad is not None]).norm()
        for p in parameters:
            self.state[p]["old"] = p.data.clone()
            assert p.grad is not None
            p.add_(p.grad * self.param_groups[0]["rho"] / (norm + 1e-12))
        self.zero_grad()

    @torch.no_grad()
    def second_step(self) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.data = self.state[p]["old"]
        self.base.step()
        self.zero_grad()

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        closure = torch.enable_grad()(closure)
        self.first_step()
        closure()
        self.second_step()


@loop()
def sam_with_a_closure(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.wrap(SAM(model.parameters(), optim.SGD, lr=0.1), model, within=1)
    for step in range(STEPS):

        def closure(step: int = step) -> Tensor:
            loss = loss_of(model, place.batch(step))
            loss.backward()
            return loss

        closure()
        optimizer.step(closure)
    return list(model.parameters())


# Precision -------------------------------------------------------------------------------------


def scaled_loop(place: Place, bad: tuple[int, ...], clip: bool) -> Values:
    model = place.mlp(torch.float32)
    optimizer = place.sgd(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for step in range(6):
        optimizer.zero_grad()
        x, y = place.batch(step, torch.float32)
        loss = (model(x) - y).square().mean()
        if step in bad:
            loss = loss * float("inf")
        scaler.scale(loss).backward()
        if clip:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        before = scaler.get_scale()
        scaler.step(optimizer)
        scaler.update()
        if scaler.get_scale() < before:
            place.skipped(optimizer)
    return list(model.parameters())


@loop(since="2.3", rtol=1e-4)
def a_loss_scaler(place: Place) -> Values:
    return scaled_loop(place, (), True)


@loop(since="2.3", rtol=1e-4)
def a_loss_scaler_that_skips(place: Place) -> Values:
    return scaled_loop(place, (1, 4), False)


@loop(since="2.3", rtol=1e-4)
def two_optimizers_one_scaler(place: Place) -> Values:
    model = place.mlp(torch.float32)
    one = place.wrap(optim.SGD(model[0].parameters(), lr=0.1), model)
    two = place.wrap(optim.Adam(model[2].parameters(), lr=0.01), model)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    for step in range(STEPS):
        for optimizer in (one, two):
            optimizer.zero_grad()
        scaler.scale(loss_of(model, place.batch(step, torch.float32))).backward()
        for optimizer in (one, two):
            scaler.unscale_(optimizer)
        for optimizer in (one, two):
            scaler.step(optimizer)
        scaler.update()
    return list(model.parameters())


@loop(rtol=2e-2)
def autocast_to_bfloat16(place: Place) -> Values:
    model = place.mlp(torch.float32)
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step, torch.float32)
        with torch.autocast("cpu", torch.bfloat16):
            loss = (model(x).float() - y).square().mean()
        loss.backward()
        optimizer.step()
    return list(model.parameters())


# Accumulation ----------------------------------------------------------------------------------


@loop()
def accumulation_in_no_sync(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        with optimizer.gossip.no_sync():
            loss_of(model, place.batch(2 * step)).backward()
        loss_of(model, place.batch(2 * step + 1)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return list(model.parameters())


@loop()
def accumulation_by_backward_passes_per_step(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model, backward_passes_per_step=2)
    for step in range(STEPS):
        for half in range(2):
            loss_of(model, place.batch(2 * step + half)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return list(model.parameters())


@loop()
def saved_and_loaded_in_between(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    train(place, model, optimizer, range(2))
    file = io.BytesIO()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
    file.seek(0)
    state = torch.load(file, weights_only=True)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    return train(place, model, optimizer, range(2, 4))
